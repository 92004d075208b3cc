"""Hardware Platform Awareness (HPA): place applications on clusters that have the hardware they require.

HPA here is unrelated to the Horizontal Pod Autoscaler. A hardware intent is a user's declaration of the resources and
node labels that an application needs. It contains consumers (a Kubernetes object or one of its containers), and each
consumer has mandatory or optional requirements.

`cluster_placement` chooses clusters, `manifest_mutation` writes the requirements into manifests, and `plugin` applies
them to pods at admission.
"""
