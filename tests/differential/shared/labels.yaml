# The changes of `metadata.yaml` for kinds whose annotations a controller writes.
changes:
- {labels: {tier: front}}
- {labels: {tier: back, example.com/team: a}}
