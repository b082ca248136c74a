# One workload of each kind that supports configuration rollouts. Every pod logs the variable `text`.

terraform {
  required_providers {
    kubernetes = { source = "registry.terraform.io/hashicorp/kubernetes" }
  }
  backend "kubernetes" {
    in_cluster_config = true
    namespace         = "tofu"
    secret_suffix     = "shop"
  }
}

variable "text" { type = string }

resource "kubernetes_config_map_v1" "settings" {
  metadata {
    name      = "settings"
    namespace = "shop"
  }
  data = { TEXT = var.text }
}

resource "kubernetes_service_v1" "web" {
  metadata {
    name      = "web"
    namespace = "shop"
  }
  spec {
    selector = { app = "web" }
    port { port = 8080 }
  }
}

resource "kubernetes_deployment_v1" "web" {
  metadata {
    name        = "web"
    namespace   = "shop"
    annotations = { "bulkhead.io/config-rollout" = "true" }
  }
  spec {
    replicas = 1
    selector { match_labels = { app = "web" } }
    template {
      metadata { labels = { app = "web" } }
      spec {
        termination_grace_period_seconds = 1
        container {
          name    = "main"
          image   = "host:1"
          command = ["sh", "-c", "echo $TEXT; exec httpd -f -p 8080"]
          resources { limits = { memory = "64Mi" } }
          env_from {
            config_map_ref { name = kubernetes_config_map_v1.settings.metadata[0].name }
          }
        }
      }
    }
  }
}

resource "kubernetes_stateful_set_v1" "store" {
  metadata {
    name        = "store"
    namespace   = "shop"
    annotations = { "bulkhead.io/config-rollout" = "true" }
  }
  spec {
    service_name = "store"
    selector { match_labels = { app = "store" } }
    template {
      metadata { labels = { app = "store" } }
      spec {
        termination_grace_period_seconds = 1
        container {
          name    = "main"
          image   = "host:1"
          command = ["sh", "-c", "echo $TEXT; exec httpd -f -p 8080"]
          resources { limits = { memory = "64Mi" } }
          env_from {
            config_map_ref { name = kubernetes_config_map_v1.settings.metadata[0].name }
          }
        }
      }
    }
  }
}

resource "kubernetes_daemon_set_v1" "agent" {
  metadata {
    name        = "agent"
    namespace   = "shop"
    annotations = { "bulkhead.io/config-rollout" = "true" }
  }
  spec {
    selector { match_labels = { app = "agent" } }
    template {
      metadata { labels = { app = "agent" } }
      spec {
        termination_grace_period_seconds = 1
        container {
          name    = "main"
          image   = "host:1"
          command = ["sh", "-c", "echo $TEXT; exec httpd -f -p 8080"]
          resources { limits = { memory = "64Mi" } }
          env_from {
            config_map_ref { name = kubernetes_config_map_v1.settings.metadata[0].name }
          }
        }
      }
    }
  }
}
