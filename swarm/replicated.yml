# The members of the replicated Redis, for FOG_REDIS_REPLICATED=on. Each runs a Redis and a Redis Sentinel, supervised by
# images/redis/member.py.
#
# Docker cannot remove or extend a service in an override file, so `fogactors deploy up` applies this file itself. Each
# member replaces the service `redis` and inherits its definition, except for the placement and the data volume.
version: "3.9"

x-member: &member
  # Unknown names must fail immediately, so member.py acts as the external DNS server. See `reject_dns_queries`.
  dns: [127.0.0.1]
  secrets:
    - {source: redis_peer_password, uid: "999", mode: 0400}
    - {source: redis_peer_accepted, uid: "999", mode: 0400}

x-environment: &environment
  REDIS_MEMBERS: redis1,redis2,redis3
  REDIS_PEER_PASSWORD_FILE: /run/secrets/redis_peer_password
  REDIS_PEER_ACCEPTED_FILE: /run/secrets/redis_peer_accepted
  REDIS_DNS_ADDRESS: 127.0.0.1
  RES_OPTIONS: timeout:1 attempts:1 # This bounds a lookup even if Docker Engine is too busy to reply.
  # The health check must pass before the usual port is open, because members find each other only while they are healthy.
  REDIS_CLI_OPTIONS: -s /run/redis/redis.sock

# A replica's sync forks the primary under load, so the limit covers maxmemory (512 MiB) twice. The replication buffers
# take up to 144 MiB, and the rest is for Redis Sentinel, member.py and fragmentation.
x-resources: &resources {limits: {memory: 1280M}}

services:
  redis1:
    <<: *member
    hostname: redis1
    environment: {<<: *environment, REDIS_MEMBER: redis1}
    volumes: [{type: volume, source: redis-data, target: /data}] # This member takes over the data of the single Redis.
    deploy: {resources: *resources, placement: {constraints: [node.labels.manager-master == true]}}

  redis2:
    <<: *member
    hostname: redis2
    environment: {<<: *environment, REDIS_MEMBER: redis2}
    volumes: [{type: volume, source: redis2-data, target: /data}]
    deploy: {resources: *resources, placement: {constraints: [node.labels.manager-rep1 == true]}}

  redis3:
    <<: *member
    hostname: redis3
    environment: {<<: *environment, REDIS_MEMBER: redis3}
    volumes: [{type: volume, source: redis3-data, target: /data}]
    deploy: {resources: *resources, placement: {constraints: [node.labels.manager-rep2 == true]}}

volumes:
  redis2-data:
  redis3-data:

secrets:
  redis_peer_password: {external: true, name: "${FOG_SECRET_REDIS_PEER_PASSWORD:-fog_redis_peer_password}"}
  redis_peer_accepted: {external: true, name: "${FOG_SECRET_REDIS_PEER_ACCEPTED:-fog_redis_peer_accepted}"}
