{{/* Each template takes a dictionary with the chart's context (root), and a component's name and values. */}}

{{- define "fogactors.name" -}}
{{ .root.Release.Name }}-{{ .name }}
{{- end }}

{{- define "fogactors.selector" -}}
app.kubernetes.io/name: fogactors
app.kubernetes.io/instance: {{ .root.Release.Name | quote }}
app.kubernetes.io/component: {{ .name | quote }}
{{- end }}

{{- define "fogactors.labels" -}}
{{ include "fogactors.selector" . }}
app.kubernetes.io/managed-by: {{ .root.Release.Service }}
{{- end }}

{{/* A pod template that meets the "restricted" Pod Security Standard. Its container is last, so callers can extend it. */}}
{{- define "fogactors.pod" -}}
{{- $all := .root.Values -}}
{{- $secret := .values.secret | default $all.secret -}}
metadata:
  labels: {{- include "fogactors.labels" . | nindent 4 }}
  annotations: {{ .values.podAnnotations | default dict | toJson }}
spec:
  restartPolicy: {{ .restartPolicy | default "Always" }}
  terminationGracePeriodSeconds: {{ .values.terminationGracePeriodSeconds | default 60 | int }}
  enableServiceLinks: false
  automountServiceAccountToken: {{ not (empty .values.serviceAccountName) }}
  {{- with pick .values "nodeSelector" "affinity" "serviceAccountName" "runtimeClassName" }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
  {{- $tolerations := .values.tolerations | default list }}
  {{- if include "fogactors.gpus" .values }}
  {{- $tolerations = append $tolerations (dict "key" "nvidia.com/gpu" "operator" "Exists" "effect" "NoSchedule") }}
  {{- end }}
  {{- with $tolerations }}
  tolerations: {{ toJson . }}
  {{- end }}
  imagePullSecrets: {{ $all.imagePullSecrets | default list | toJson }}
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    seccompProfile: {type: RuntimeDefault}
  volumes:
    - {name: fogactors-tmp, emptyDir: {}}
    - {name: fogactors-cache, emptyDir: {}}
    {{- range concat ($all.volumes | default list) (.values.volumes | default list) }}
    - {{ toJson . }}
    {{- end }}
  containers:
    - name: fogactors
      image: {{ required "set `image` to the name that `fogactors deploy build` prints" $all.image | quote }}
      {{- with .args }}
      args: {{ toJson . }}
      {{- end }}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      resources: {{ .values.resources | default dict | toJson }}
      volumeMounts:
        {{- /* A later mount replaces an earlier one with the same path. */}}
        {{- $mounts := dict }}
        {{- $writable := list (dict "name" "fogactors-tmp" "mountPath" "/tmp") (dict "name" "fogactors-cache" "mountPath" "/var/tmp") }}
        {{- range concat $writable ($all.volumeMounts | default list) (.values.volumeMounts | default list) }}
        {{- $_ := set $mounts .mountPath . }}
        {{- end }}
        {{- range $mounts }}
        - {{ toJson . }}
        {{- end }}
      envFrom: {{ .values.envFrom | default list | toJson }}
      env:
        - name: FOGACTORS_BUS__URL
          valueFrom: {secretKeyRef: {name: {{ quote $secret }}, key: bus-url}}
        - name: FOGACTORS_BUS__MANAGEMENT_URL
          valueFrom: {secretKeyRef: {name: {{ quote $secret }}, key: management-url, optional: true}}
        - name: FOGACTORS_STORE__URL
          valueFrom: {secretKeyRef: {name: {{ quote $secret }}, key: store-url}}
        {{- range concat (.env | default list) ($all.env | default list) (.values.env | default list) }}
        - {{ toJson . }}
        {{- end }}
{{- end }}

{{/* The number of GPUs in a component's values, or nothing if it has none. */}}
{{- define "fogactors.gpus" -}}
{{- with get ((.resources).limits | default dict) "nvidia.com/gpu" | int }}{{ . }}{{ end -}}
{{- end }}

{{/* The probes of a container. `readiness` is the path of the readiness probe. */}}
{{- define "fogactors.probes" -}}
startupProbe:
  httpGet: {path: /startupz, port: 9101}
  periodSeconds: 2
  timeoutSeconds: 5
  failureThreshold: {{ div (.values.startupSeconds | default 300 | int) 2 | max 1 }}
livenessProbe:
  httpGet: {path: /livez, port: 9101}
  timeoutSeconds: 5
  failureThreshold: 3
readinessProbe:
  httpGet: {path: {{ .readiness }}, port: 9101}
  periodSeconds: 5
  timeoutSeconds: 5
{{- end }}

{{/* A Deployment for a role with a single replica, and its Service if it has a `port`. */}}
{{- define "fogactors.role" -}}
{{- /* A fixed node name keeps a replaced pod from being reported as a lost node. */ -}}
{{- $node := dict "name" "FOGACTORS_NODE__NAME" "value" (include "fogactors.name" .) -}}
{{- /* The console and the metrics must stay reachable during an outage, so readiness ignores the servers. */ -}}
{{- $component := merge (dict "env" (prepend (.env | default list) $node) "readiness" "/startupz") (omit . "root") -}}
{{- $_ := set $component "root" .root -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "fogactors.name" . }}
  labels: {{- include "fogactors.labels" . | nindent 4 }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "fogactors.selector" . | nindent 6 }}
  template:
    {{- include "fogactors.pod" $component | nindent 4 }}
          {{- include "fogactors.probes" $component | nindent 10 }}
          {{- with .port }}
          ports: [{name: http, containerPort: {{ . }}}]
          {{- end }}
{{- if .port }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "fogactors.name" . }}
  labels: {{- include "fogactors.labels" . | nindent 4 }}
spec:
  selector: {{- include "fogactors.selector" . | nindent 4 }}
  ports: [{name: http, port: {{ .port }}, targetPort: http}]
{{- end }}
{{- end }}
