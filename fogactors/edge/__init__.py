"""Edge sites, which are `fogactors up` processes that keep working while their uplink to the center is down.

`site` assembles the parts. Messages for the center wait in the `backlog`, the `forwarder` decides when to send them,
and the `sender` delivers them. The site's clients (`tasks.client.site`) reach the center through the `relay`.
"""
