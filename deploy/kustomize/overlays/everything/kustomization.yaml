# All features, with collection and training in CronJobs.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
- ../../base
components:
- ../../components/certificates
- ../../components/network-policies
- ../../components/cronjobs
- ../../components/disks
- ../../components/disk-reservations
- ../../components/streams
- ../../components/host-pools
