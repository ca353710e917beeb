apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "understudy.metadata" (list . "") | nindent 2 }}
spec:
  # This is also right for five members: by default, only two of them are sure to have a commit.
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "understudy.memberSelector" . | nindent 6 }}
