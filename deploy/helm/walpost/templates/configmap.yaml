apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "walpost.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "walpost.labels" . | nindent 4 }}
data:
  walpost.toml: |
    {{- .Values.config | nindent 4 }}
