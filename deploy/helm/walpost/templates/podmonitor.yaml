{{- if .Values.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "walpost.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "walpost.labels" . | nindent 4 }}
    {{- with .Values.podMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      {{- include "walpost.selector" . | nindent 6 }}
  {{- with .Values.podMonitor.podTargetLabels }}
  podTargetLabels:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  podMetricsEndpoints:
    - port: http
      path: /metrics
      interval: {{ .Values.podMonitor.interval }}
      {{- with include "walpost.tokenReference" . }}
      authorization:
        credentials:
          {{- . | nindent 10 }}
      {{- end }}
      {{- if include "walpost.usesTls" . }}
      scheme: https
      {{- if .Values.podMonitor.tlsConfig }}
      tlsConfig:
        {{- toYaml .Values.podMonitor.tlsConfig | nindent 8 }}
      {{- else if (.Values.http.tls).secretName }}
      tlsConfig:
        serverName: {{ required "http.tls.serverName is required for the PodMonitor, because Prometheus connects to a pod's IP address: set it to a name in the certificate" .Values.http.tls.serverName | quote }}
        ca:
          secret:
            name: {{ .Values.http.tls.secretName | quote }}
            key: {{ .Values.http.tls.caKey | default "ca.crt" | quote }}
      {{- end }}
      {{- end }}
      {{- $name := include "walpost.fullname" . }}
      # The alert WalpostDown selects the jobs whose name contains "walpost".
      relabelings:
        - action: replace
          targetLabel: job
          replacement: {{ .Release.Namespace }}/{{ $name }}{{ if not (contains "walpost" $name) }}-walpost{{ end }}
{{- end }}
