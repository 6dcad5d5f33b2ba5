"""The client side of tasks: submission, results, status and cancellation."""
