nodes: [{name: a}]
kubernetes_fault: {status: 403, message: 'nodes is forbidden: User "system:anonymous" cannot list resource "nodes"'}
user: {exec: {apiVersion: client.authentication.k8s.io/v1beta1, command: no-such-login-program}}
steps:
  - run: collect nodes
  - user: {exec: {apiVersion: client.authentication.k8s.io/v1beta1, command: sh, args: [-c, "echo session expired, refresh_token=s3cr3t >&2; exit 1"]}}
  - run: collect nodes
