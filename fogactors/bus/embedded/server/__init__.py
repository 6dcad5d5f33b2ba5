"""An AMQP 0-9-1 server in front of the embedded broker, for other processes and other languages.

`connection.py` has the socket and the login, `channel.py` what a client can do, and `messages.py` the properties of a
message. It does what RabbitMQ does, and refuses with NOT_IMPLEMENTED what the embedded broker does not have.
"""

from fogactors.bus.embedded.server.connection import serve

__all__ = ["serve"]
