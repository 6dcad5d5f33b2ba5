apiVersion: v2
name: fogactors
description: Workers, the reaper, the metrics sink and the console, for existing RabbitMQ and Redis servers
type: application
version: 0.1.0
kubeVersion: ">=1.25.0-0"
