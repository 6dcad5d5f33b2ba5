"""The parts of `bench/scheduling.py`: workloads, metrics, the simulation and the runs on real workers."""
