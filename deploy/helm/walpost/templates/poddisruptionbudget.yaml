{{- if .Values.podDisruptionBudget.enabled }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "walpost.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "walpost.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  # A relay that waits for a broker must not block a drain of its node.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "walpost.selector" . | nindent 6 }}
{{- end }}
