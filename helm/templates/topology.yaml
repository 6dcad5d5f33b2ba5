{{- if .Values.topology.enabled }}
{{- $component := dict "root" . "name" "topology" "values" .Values.topology "args" (list "topology" "apply") "restartPolicy" "Never" }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "fogactors.name" $component }}
  labels: {{- include "fogactors.labels" $component | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade,pre-rollback
    # A failed job is kept, so that its log can be read.
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 3
  activeDeadlineSeconds: 600
  template:
    {{- include "fogactors.pod" $component | nindent 4 }}
{{- end }}
