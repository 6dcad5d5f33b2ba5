# Overrides for FOG_PAYLOADS_URL, which selects an object store for large values and files. The URL contains the
# credentials, so it is a secret. Only the services that transfer or delete payloads receive it.
version: "3.9"

x-role: &role
  environment: {FOGACTORS_PAYLOADS__URL_FILE: /run/secrets/payloads_url}
  secrets: [{source: payloads_url, uid: "10001", gid: "10001", mode: 0400}]

services:
  fog-node-1: *role
  fog-node-2: *role
  fog-node-3: *role
  dlq-reaper: *role
  console: *role

secrets:
  payloads_url: {external: true, name: "${FOG_SECRET_PAYLOADS_URL:-fog_payloads_url}"}
