"""RabbitMQ node management. The `plan` module chooses each action, and the other modules execute it."""
