{{ include "fogactors.role" (dict "root" . "name" "reaper" "values" .Values.reaper "args" (list "run" "dlq-reaper")) }}
