"""RabbitMQ node management: `plan` decides what to do, and the other modules do it."""
