"""Measure the branch coverage of the tests, and what each system test covers that no cheaper test does."""
