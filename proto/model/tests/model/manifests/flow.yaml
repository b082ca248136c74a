# KYAML: every text quoted, every collection in braces.
---
{
  apiVersion: "v1",
  kind: "ConfigMap",
  metadata: {
    name: "settings",
    labels: {
      app: "yes",
    },
  },
  data: {
    "windows.path": "C:\\Users\\web",
    'quoted': 'it''s',
    folded: "one \
      line",
  },
}
