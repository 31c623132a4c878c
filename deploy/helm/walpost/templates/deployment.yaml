{{- $fullname := include "walpost.fullname" . }}
{{- $shards := int (.Values.shards | default 0) }}
{{- $token := (.Values.http.token).secretName }}
{{- $tls := (.Values.http.tls).secretName }}
{{- $scheme := ternary "HTTPS" "HTTP" (ne (include "walpost.usesTls" .) "") }}
{{- $selector := include "walpost.selector" . }}
{{- $labels := include "walpost.labels" . }}
{{- /* One Deployment for each shard gives every shard its own standby and its own rolling update. */}}
{{- range $shard := until (max $shards 1 | int) }}
{{- $shardLabel := ternary (printf "\nwalpost/shard: \"%d\"" $shard) "" (gt $shards 0) }}
{{- with $ }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $fullname }}{{ if $shards }}-shard-{{ $shard }}{{ end }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- print $labels $shardLabel | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  selector:
    matchLabels:
      {{- print $selector $shardLabel | nindent 6 }}
  strategy:
    {{- if .Values.strategy }}
    {{- toYaml .Values.strategy | nindent 4 }}
    {{- else }}
    # An old pod is removed only after a new one is ready, so a pod that cannot start does not stop the relay.
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 0
      maxSurge: 1
    {{- end }}
  template:
    metadata:
      labels:
        {{- /* The labels of the selector cannot be overridden. */}}
        {{- merge (print $selector $shardLabel | fromYaml) (.Values.podLabels | default dict) (fromYaml $labels) | toYaml | nindent 8 }}
      annotations:
        # walpost reads its settings only at startup, so a change must replace the pods.
        checksum/config: {{ .Values.config | sha256sum }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      terminationGracePeriodSeconds: {{ add .Values.shutdownTimeoutSeconds 20 }}
      automountServiceAccountToken: false
      # A Service named walpost would create WALPOST_* variables, which walpost reports as unknown settings.
      enableServiceLinks: false
      {{- with include "walpost.serviceAccountName" . }}
      serviceAccountName: {{ . }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        {{- if hasKey .Values "podSecurityContext" }}
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
        {{- else }}
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile:
          type: RuntimeDefault
        {{- end }}
      {{- with .Values.initContainers }}
      initContainers:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: walpost
          image: {{ include "walpost.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            {{- toYaml .Values.args | nindent 12 }}
          env:
            - name: WALPOST_CONFIG
              value: /etc/walpost/walpost.toml
            - name: WALPOST_HTTP
              value: "{{ .Values.http.address }}:{{ .Values.http.port }}"
            - name: WALPOST_SHUTDOWN_TIMEOUT
              value: "{{ .Values.shutdownTimeoutSeconds }}s"
            {{- if .Values.secret.name }}
            {{- range $variable, $key := .Values.secret.files }}
            - name: {{ $variable }}_FILE
              value: /run/secrets/walpost/{{ $key }}
            {{- end }}
            {{- end }}
            {{- if $token }}
            - name: WALPOST_HTTP_TOKEN_FILE
              value: /run/secrets/walpost-http-token/{{ .Values.http.token.key | default "token" }}
            {{- end }}
            {{- if $tls }}
            - name: WALPOST_HTTP_TLS_CERTIFICATE
              value: /run/secrets/walpost-http-tls/tls.crt
            - name: WALPOST_HTTP_TLS_KEY
              value: /run/secrets/walpost-http-tls/tls.key
            {{- end }}
            {{- if $shards }}
            - name: WALPOST_SHARD
              value: "{{ $shard }}"
            {{- end }}
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with .Values.envFrom }}
          envFrom:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - name: http
              containerPort: {{ .Values.http.port }}
          # This probe fails only if the relay's main loop is blocked, not during an outage of Postgres or Kafka.
          livenessProbe:
            httpGet:
              path: /livez
              port: http
              scheme: {{ $scheme }}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          # A standby is ready, so that a rolling update can continue. A pod is not ready while it waits for
          # Postgres, Kafka or an operator.
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
              scheme: {{ $scheme }}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: config
              mountPath: /etc/walpost
              readOnly: true
            {{- if .Values.secret.name }}
            # The mount has no subPath, so that walpost sees a changed secret when it next connects.
            - name: secret
              mountPath: /run/secrets/walpost
              readOnly: true
            {{- end }}
            {{- if $token }}
            - name: http-token
              mountPath: /run/secrets/walpost-http-token
              readOnly: true
            {{- end }}
            {{- if $tls }}
            - name: http-tls
              mountPath: /run/secrets/walpost-http-tls
              readOnly: true
            {{- end }}
            {{- with .Values.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap:
            name: {{ $fullname }}
        {{- with .Values.secret.name }}
        - name: secret
          secret:
            secretName: {{ . }}
            defaultMode: 0440
        {{- end }}
        {{- range $volume, $secret := dict "http-token" $token "http-tls" $tls }}
        {{- if $secret }}
        - name: {{ $volume }}
          secret:
            secretName: {{ $secret | quote }}
            defaultMode: 0440
        {{- end }}
        {{- end }}
        {{- with .Values.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      topologySpreadConstraints:
        {{- /* A standby helps little if it runs beside its leader. */}}
        {{- $ownPods := dict "matchLabels" (print $selector $shardLabel | fromYaml) }}
        {{- $constraints := .Values.topologySpreadConstraints }}
        {{- $affinity := deepCopy (.Values.affinity | default dict) }}
        {{- if not $constraints }}
        {{- $revision := list "pod-template-hash" }}
        {{- $constraints = list (dict "topologyKey" "kubernetes.io/hostname" "maxSkew" 1 "whenUnsatisfiable" "ScheduleAnyway" "matchLabelKeys" $revision) }}
        {{- /* Zones use anti-affinity: on a node that lacks one constraint's label, the scheduler ignores them all. */}}
        {{- $zone := dict "topologyKey" "topology.kubernetes.io/zone" "labelSelector" $ownPods }}
        {{- if semverCompare ">=1.31.0-0" .Capabilities.KubeVersion.Version }}
        {{- $_ := set $zone "matchLabelKeys" $revision }}
        {{- end }}
        {{- $apart := $affinity.podAntiAffinity | default dict }}
        {{- $preferred := "preferredDuringSchedulingIgnoredDuringExecution" }}
        {{- $terms := append (get $apart $preferred | default list) (dict "weight" 100 "podAffinityTerm" $zone) }}
        {{- $_ := set $affinity "podAntiAffinity" (set $apart $preferred $terms) }}
        {{- end }}
        {{- range $constraints }}
        {{- set (deepCopy .) "labelSelector" (.labelSelector | default $ownPods) | list | toYaml | nindent 8 }}
        {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
{{- end }}
