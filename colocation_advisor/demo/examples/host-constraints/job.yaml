# Three processing elements (PEs). The first two share a node, and the third runs elsewhere.
job: clicks
namespace: streams
template:
  spec:
    containers: [{name: pe, image: example/runtime:1}]
pes:
- id: 0
  operators: [{name: Source, placement: 'host("node-1"), hostColocation("ingest")'}]
- id: 1
  operators: [{name: Parse, placement: 'hostColocation("ingest"), hostExlocation("heavy")'}]
- id: 2
  operators: [{name: Aggregate, placement: 'hostExlocation("heavy")'}]
consistentRegions:
- {regionIndex: 0, trigger: periodic, period: 30, pesInRegion: [0, 1, 2]}
