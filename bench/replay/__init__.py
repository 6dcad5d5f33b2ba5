"""Support code for `bench/scheduling.py`: workloads, metrics, the simulator and the runner for real workers."""
