{{- if .Values.console.enabled }}
{{- $host := dict "name" "FOGACTORS_CONSOLE__HOST" "value" "0.0.0.0" }}
{{- $port := dict "name" "FOGACTORS_CONSOLE__PORT" "value" "8460" }}
{{- $key := dict "name" (.Values.console.secret | default .Values.secret) "key" "console-token" }}
{{- $token := dict "name" "FOGACTORS_CONSOLE__TOKEN" "valueFrom" (dict "secretKeyRef" $key) }}
{{- $component := dict "root" . "name" "console" "values" .Values.console "args" (list "run" "console") "env" (list $host $port $token) "port" 8460 }}
{{ include "fogactors.role" $component }}
{{- end }}
