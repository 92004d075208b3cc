"""Hardware platform awareness (HPA): place applications on clusters that have the hardware they require.

An intent lists the resources and node labels that an application's containers need. `placement` chooses clusters,
`mutate` writes the requirements into manifests, and `plugin` applies them to pods at admission.
"""
