# The client Service: a single address for all ready members.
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
# Publishes a DNS name for each member even before it is ready, because members must find each other before they can
# serve.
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
