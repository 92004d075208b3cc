"""The Kubernetes manifests as code, rendered for both Kustomize and Helm.

``python -m deploy.generate`` writes ``deploy/kustomize`` and ``deploy/chart``. This package does not import the
product.
"""
