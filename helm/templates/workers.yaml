{{- $groups := dict "worker" .Values.worker }}
{{- range $name, $values := .Values.extraWorkers }}
{{- $group := deepCopy $.Values.worker }}
{{- range $key, $value := $values }}
{{- $_ := set $group $key $value }}
{{- end }}
{{- $_ := set $groups (printf "worker-%s" $name) $group }}
{{- end }}
{{- range $name, $values := $groups }}
{{- $component := dict "root" $ "name" $name "values" $values "args" $values.args "readiness" "/readyz" }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "fogactors.name" $component }}
  labels: {{- include "fogactors.labels" $component | nindent 4 }}
spec:
  {{- if not (kindIs "invalid" $values.replicas) }}
  replicas: {{ int $values.replicas }}
  {{- end }}
  {{- if include "fogactors.gpus" $values }}
  # An old worker stops first, because its replacement may need its GPUs.
  strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 0, maxUnavailable: 1}}
  {{- else }}
  # An old worker stops only once its replacement is ready, so a release that cannot start takes no capacity away.
  strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}
  {{- end }}
  selector:
    matchLabels: {{- include "fogactors.selector" $component | nindent 6 }}
  template:
    {{- include "fogactors.pod" $component | nindent 4 }}
          {{- include "fogactors.probes" $component | nindent 10 }}
{{- end }}
