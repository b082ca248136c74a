//! Predicts how manifests or the objects of a Kubernetes cluster would behave on Bulkhead.
