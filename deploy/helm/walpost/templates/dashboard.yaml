{{- if (.Values.dashboard).enabled }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "walpost.fullname" . }}-dashboard
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "walpost.labels" . | nindent 4 }}
    {{- .Values.dashboard.labels | default (dict "grafana_dashboard" "1") | toYaml | nindent 4 }}
data:
  walpost.json: {{ .Files.Get "files/walpost.json" | quote }}
{{- end }}
