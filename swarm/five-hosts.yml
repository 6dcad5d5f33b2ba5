# Overrides for a swarm with two dedicated worker hosts. Without them, the executors can run on any host.
version: "3.9"

services:
  fog-node-1: {deploy: {placement: {constraints: [node.labels.fog == 1]}}}
  fog-node-2: {deploy: {placement: {constraints: [node.labels.fog == 3]}}}
  fog-node-3: {deploy: {placement: {constraints: [node.labels.fog == 3]}}}
