# Health checks that show rollbacks and pinned configuration in Argo CD. This file is a patch: see docs/guides/rollouts.md#gitops.
apiVersion: v1
kind: ConfigMap
metadata:
  name: argocd-cm
data:
  resource.customizations.health.apps_Deployment: &check |
    local spec, status = obj.spec, obj.status or {}
    local function count(field) return status[field] or 0 end
    local function waiting(message) return {status = "Progressing", message = message} end

    if count("observedGeneration") < (obj.metadata.generation or 1) then
      return waiting("Waiting for the spec to be observed")
    end
    for _, it in ipairs(status.conditions or {}) do
      local differs = (it.type == "Stalled" or it.type == "ConfigOutdated") and it.status == "True"
      if differs or it.reason == "ProgressDeadlineExceeded" then
        return {status = "Degraded", message = it.message}
      end
    end
    if spec.paused then
      return {status = "Suspended", message = "The rollout is paused"}
    end

    local desired, updated, available = spec.replicas or 1, count("updatedReplicas"), count("availableReplicas")
    if obj.kind == "DaemonSet" then
      desired, updated, available = count("desiredNumberScheduled"), count("updatedNumberScheduled"), count("numberAvailable")
    end
    local strategy = spec.updateStrategy or {}
    local covered = desired - ((strategy.rollingUpdate or {}).partition or 0)
    if strategy.type ~= "OnDelete" and updated < covered then
      return waiting(updated .. " of " .. covered .. " pods are updated")
    end
    if obj.kind == "Deployment" and count("replicas") > updated then
      return waiting("Old pods are still running")
    end
    if available < desired then
      return waiting(available .. " of " .. desired .. " pods are available")
    end
    return {status = "Healthy"}
  resource.customizations.health.apps_StatefulSet: *check
  resource.customizations.health.apps_DaemonSet: *check
