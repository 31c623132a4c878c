{{- if (.Values.prometheusRule).enabled }}
{{- $rules := .Files.Get "files/walpost.rules.yml" | fromYaml }}
{{- with $url := .Values.prometheusRule.runbookUrl }}
{{- range $rules.groups }}
{{- range .rules }}
{{- if .alert }}
{{- $_ := set .annotations "runbook_url" (printf "%s#%s" $url (lower .alert)) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "walpost.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "walpost.labels" . | nindent 4 }}
    {{- with .Values.prometheusRule.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- toYaml $rules | nindent 2 }}
{{- end }}
