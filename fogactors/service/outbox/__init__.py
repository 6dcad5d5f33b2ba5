"""The transactional outbox, which submits work if and only if an application's database transaction commits.

`writer` turns a task or a flow into a row, which the application inserts in its transaction. `publisher` publishes the
committed rows and deletes them. `table` defines what they require from a database library, and `fogactors.contrib`
implements it for SQLAlchemy and Django.

The design is the "transactional outbox" with a "polling publisher", from Chris Richardson's *Microservices Patterns*.
"""
