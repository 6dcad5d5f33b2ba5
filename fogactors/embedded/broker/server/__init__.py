"""An AMQP 0-9-1 server that exposes the embedded broker to other processes, including clients in other languages.

`connection.py` handles the socket and login, `channel.py` handles client operations, and `messages.py` converts message
properties. The server behaves like RabbitMQ, and replies NOT_IMPLEMENTED for features that the embedded broker lacks.
"""

from fogactors.embedded.broker.server.connection import serve

__all__ = ["serve"]
