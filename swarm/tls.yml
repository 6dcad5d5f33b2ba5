# FOG_TLS=on: clients, the management UI, the console and Redis speak TLS and nothing else, with certificates of the private
# CA that `make certs` makes. Between the brokers it is the network's encryption, see encrypted.yml.
# FOG_MANAGEMENT_PORT is 15671 then.
version: "3.9"

x-environment: &environment
  FOGACTORS_TLS__ENABLED: "true"
  FOGACTORS_TLS__CA_FILE: /run/secrets/tls_ca

x-broker: &broker
  environment: *environment
  secrets: &broker-secrets
    - {source: tls_ca, uid: "999", gid: "999", mode: 0400}
    - {source: tls_cert, uid: "999", gid: "999", mode: 0400}
    - {source: tls_key, uid: "999", gid: "999", mode: 0400}

x-role: &role
  environment: *environment
  secrets: [{source: tls_ca, uid: "10001", gid: "10001", mode: 0400}]

services:
  rabbitmq1: *broker
  rabbitmq2: *broker
  rabbitmq3: *broker
  redis:
    # The port stays, and nothing without TLS is behind it.
    command:
      - --port
      - "0"
      - --tls-port
      - "6379"
      - --tls-ca-cert-file
      - /run/secrets/tls_ca
      - --tls-cert-file
      - /run/secrets/tls_cert
      - --tls-key-file
      - /run/secrets/tls_key
      - --tls-auth-clients
      - "no"
    environment:
      <<: *environment
      REDIS_CLI_OPTIONS: --tls --cacert /run/secrets/tls_ca
    secrets: *broker-secrets
  fog-node-1: *role
  fog-node-2: *role
  fog-node-3: *role
  dlq-reaper: *role
  metrics-sink: *role
  console:
    environment:
      <<: *environment
      FOGACTORS_CONSOLE__CERT_FILE: /run/secrets/tls_cert
      FOGACTORS_CONSOLE__KEY_FILE: /run/secrets/tls_key
    secrets:
      - {source: tls_ca, uid: "10001", gid: "10001", mode: 0400}
      - {source: tls_cert, uid: "10001", gid: "10001", mode: 0400}
      - {source: tls_key, uid: "10001", gid: "10001", mode: 0400}

configs:
  listeners_conf: {file: ../images/rabbitmq/listeners-tls.conf, name: "fog_listeners_conf_tls_${FOG_CONFIG_LISTENERS_CONF:-0}"}

secrets:
  tls_ca: {external: true, name: "${FOG_SECRET_TLS_CA:-fog_tls_ca}"}
  tls_cert: {external: true, name: "${FOG_SECRET_TLS_CERT:-fog_tls_cert}"}
  tls_key: {external: true, name: "${FOG_SECRET_TLS_KEY:-fog_tls_key}"}
