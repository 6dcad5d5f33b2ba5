"""Upgrade real processes from the previous release, by following the steps in the changelog."""
