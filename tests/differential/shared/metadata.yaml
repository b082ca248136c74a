changes:
- {labels: {tier: front}}
- {labels: {tier: back, example.com/team: a}}
- {annotations: {example.com/note: one}}
