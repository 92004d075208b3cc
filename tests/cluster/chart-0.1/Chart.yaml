# The parts of chart 0.1 that constrain an upgrade: fixed names, immutable fields, and a claim that Helm may delete.
apiVersion: v2
name: colocation-advisor
version: 0.1.0
