{{- if .Values.metrics.enabled }}
{{- $host := dict "name" "FOGACTORS_METRICS__HOST" "value" "0.0.0.0" }}
{{- $port := dict "name" "FOGACTORS_METRICS__PORT" "value" "9464" }}
{{- $component := dict "root" . "name" "metrics" "values" .Values.metrics "args" (list "run" "metrics-sink") "env" (list $host $port) "port" 9464 }}
{{ include "fogactors.role" $component }}
{{- end }}
