apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: greetings.example.com
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Greeting, listKind: GreetingList, plural: greetings, singular: greeting}
  versions:
    - name: v1
      served: true
      storage: true
      subresources:
        status: {}
      additionalPrinterColumns:
        - {name: Text, type: string, jsonPath: .status.text}
      schema:
        openAPIV3Schema:
          description: A greeting, which the operator writes to a ConfigMap of the same name.
          type: object
          properties:
            apiVersion: {type: string}
            kind: {type: string}
            metadata: {type: object}
            spec:
              type: object
              required: [who]
              properties:
                who: {type: string, pattern: "^[A-Za-z]+$"}
            status:
              type: object
              properties:
                text: {type: string}
                by: {type: string}
