"""The script that demonstrates the application on one machine. A real deployment needs none of this package."""
