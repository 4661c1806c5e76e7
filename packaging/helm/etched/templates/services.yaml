# For clients: one address for all members that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "etched.fullname" . }}
  {{- include "etched.metadata" (dict "root" . "annotations" .Values.service.annotations) | nindent 2 }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "etched.selector" . | nindent 4 }}
  ports:
    - {name: client, port: {{ .Values.service.port }}, targetPort: client}
---
# Gives each member a name, even while it is not ready: the members must find each other before they serve.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "etched.fullname" . }}-headless
  {{- include "etched.metadata" (dict "root" .) | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "etched.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
    - {name: metrics, port: 2381}
