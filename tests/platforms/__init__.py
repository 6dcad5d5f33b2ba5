"""Tests on a real Kubernetes and on emulated arm64. They require root on Debian, and CI does not run them."""
