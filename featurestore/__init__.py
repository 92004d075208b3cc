"""Store the collected data, and serve it as features.

Here are the tables and their migrations, the queries, the definitions of the features, and the records that the
store and the snapshot hold. Nothing here fits a model.
"""
