# Your application's image, as `fogactors deploy build` prints it. All components run it, and use the actors.toml in it.
image: ""
imagePullSecrets: []

# An existing Secret with the keys bus-url, store-url and, for the console, console-token. The key management-url is
# optional. To give a component a separate user, set its `secret`.
secret: fogactors

# Variables, volumes and mounts for all components, in Kubernetes syntax. A CA certificate is a typical use.
env: []
volumes: []
volumeMounts: []

# Every component also accepts secret, env, envFrom, resources, volumes, volumeMounts, nodeSelector, tolerations,
# affinity, podAnnotations, runtimeClassName and serviceAccountName.
worker:
  replicas: 2 # Set this to null if an autoscaler manages the Deployment.
  args: [] # The arguments of `fogactors`. The default is the image's command, such as `worker shop:shop`.
  # This must cover the worker's shutdown. `fogactors deploy init` writes a suitable value to stack.override.yml.
  terminationGracePeriodSeconds: 60
  startupSeconds: 300 # How long the worker may take to import the application and open its resources.
  resources: # A worker takes its capacity from the limits.
    requests: {cpu: 250m, memory: 512Mi}
    limits: {cpu: "1", memory: 1Gi}

# Additional groups of workers, by name. Each inherits the keys of `worker` that it does not set. For example:
#   gpu: {replicas: 1, resources: {limits: {cpu: "4", memory: 16Gi, nvidia.com/gpu: 1}}}
extraWorkers: {}

reaper:
  resources: &small
    requests: {cpu: 20m, memory: 128Mi}
    limits: {memory: 256Mi}

metrics:
  enabled: true
  resources: *small

console:
  enabled: true
  resources: *small

# A job that declares the exchanges, queues and policies before each install and upgrade. Its user must be able to set
# policies through RabbitMQ's management API.
topology:
  enabled: true
  resources: *small
