# Traffic cases for the core features of the Gateway API. All cases run in one cluster, so each has its own hostnames or Gateway.
#
# `objects` has the spec of each object. A `$` before main abbreviates the parentRefs of the Gateway infra/main, and before one, two or three
# the backendRefs of that Service.
#
# A request is `GATEWAY URL [CURL OPTIONS] => EXPECTATION | EXPECTATION`. The scheme grpc makes a gRPC call. The expectations are:
#   404, Unavailable     an HTTP or gRPC status
#   one, apps/one        the backend; the default namespace is infra
#   one 70%              its share of many requests
#   > name: value        a header, or the method and path, that the backend has received
#   < name: value        a header of the response
#   no > name            no such header

same_namespace:
  objects:
    Gateway/infra/main:
      gatewayClassName: dedicated
      listeners: [{name: http, port: 80, protocol: HTTP, allowedRoutes: {namespaces: {from: All}}}]
    HTTPRoute/infra/simple: {parentRefs: [{name: main}], hostnames: [simple.test], rules: [{$one}]}
  requests:
    - "main http://simple.test/any?a=b => one | > GET /any?a=b | > host: simple.test"
    - main http://unknown.test/ => 404

cross_namespace:
  objects:
    Gateway/infra/selective:
      gatewayClassName: dedicated
      listeners:
        - name: http
          port: 80
          protocol: HTTP
          allowedRoutes: {namespaces: {from: Selector, selector: {matchLabels: {kubernetes.io/metadata.name: apps}}}}
    HTTPRoute/apps/selected: {parentRefs: [{namespace: infra, name: selective}], rules: [{$one}]}
    HTTPRoute/other/not-selected: {parentRefs: [{namespace: infra, name: selective}], rules: [{matches: [{path: {value: /other}}], $one}]}
  requests:
    - selective http://any.test/ => apps/one
    - selective http://any.test/other => apps/one

multiple_gateways:
  objects:
    Gateway/infra/first: {gatewayClassName: dedicated, listeners: [{name: http, port: 80, protocol: HTTP}]}
    Gateway/infra/second: {gatewayClassName: dedicated, listeners: [{name: http, port: 80, protocol: HTTP}]}
    HTTPRoute/infra/both: {parentRefs: [{name: first}, {name: second}], rules: [{matches: [{path: {value: /both}}], $three}]}
    HTTPRoute/infra/first: {parentRefs: [{name: first}], rules: [{$one}]}
    HTTPRoute/infra/second: {parentRefs: [{name: second}], rules: [{$two}]}
  requests:
    - first http://any.test/ => one
    - second http://any.test/ => two
    - first http://any.test/both => three
    - second http://any.test/both => three

exact_paths:
  objects:
    HTTPRoute/infra/exact:
      {$main, hostnames: [exact.test], rules: [
        {matches: [{path: {type: Exact, value: /cart}}], $one},
        {matches: [{path: {type: Exact, value: /help}}], $two}]}
  requests:
    - main http://exact.test/cart => one
    - main http://exact.test/help?topic=a => two
    - main http://exact.test/ => 404
    - main http://exact.test/cart/ => 404
    - main http://exact.test/cart/7 => 404
    - main http://exact.test/Cart => 404

path_order:
  objects:
    HTTPRoute/infra/order:
      {$main, hostnames: [order.test], rules: [
        {matches: [{path: {value: /docs/}}], $one},
        {matches: [{path: {value: /docs/api}}], $two},
        {matches: [{path: {type: Exact, value: /docs/api}}, {path: {type: Exact, value: /docs/api/v1/old}}], $three}]}
  requests:
    - main http://order.test/docs => one
    - main http://order.test/docs/apiary => one
    - main http://order.test/docs/api => three
    - main http://order.test/docs/api/v1 => two
    - main http://order.test/docs/api/v1/old => three

paths_and_headers:
  objects:
    HTTPRoute/infra/mixed:
      {$main, hostnames: [mixed.test], rules: [
        {matches: [{path: {value: /}}, {headers: [{name: track, value: stable}]}], $one},
        {matches: [{path: {value: /beta}}, {headers: [{name: track, value: beta}]}], $two}]}
  requests:
    - main http://mixed.test/page => one
    - main http://mixed.test/beta/ => two
    - main http://mixed.test/betamax => one
    - main http://mixed.test/old/beta => one
    - main http://mixed.test/ -Htrack:beta => two
    - main http://mixed.test/beta -Htrack:stable => two

headers:
  objects:
    HTTPRoute/infra/headers:
      {$main, hostnames: [headers.test], rules: [
        {matches: [{headers: [{name: Plan, value: free}]}], $one},
        {matches: [{headers: [{name: plan, value: free}, {name: region, value: eu}]}], $two},
        {matches: [{headers: [{name: region, value: us}]}, {headers: [{name: region, value: ca}]}], $three}]}
  requests:
    - main http://headers.test/ -HPLAN:free => one
    - main http://headers.test/ -Hplan:free -Hregion:eu => two
    - main http://headers.test/ -Hplan:free -Hregion:us => one
    - main http://headers.test/ -Hregion:ca => three
    - main http://headers.test/ -Hregion:eu => 404
    - main http://headers.test/ -Hplan:Free => 404

across_routes:
  objects:
    HTTPRoute/infra/across-a: {$main, hostnames: [across.test, beside.test], rules: [{$one}]}
    HTTPRoute/infra/across-b:
      {$main, hostnames: [across.test], rules: [{matches: [{path: {value: /beta}}, {headers: [{name: track, value: beta}]}], $two}]}
  requests:
    - main http://across.test/ => one
    - main http://across.test/beta/page => two
    - main http://across.test/ -Htrack:beta => two
    - main http://beside.test/beta => one

listener_hostnames:
  objects:
    Gateway/infra/hosts:
      gatewayClassName: dedicated
      listeners:
        - {name: apex, port: 80, protocol: HTTP, hostname: a.test}
        - {name: www, port: 80, protocol: HTTP, hostname: www.a.test}
        - {name: all-a, port: 80, protocol: HTTP, hostname: "*.a.test"}
        - {name: all-b, port: 80, protocol: HTTP, hostname: "*.b.test"}
    HTTPRoute/infra/apex: {parentRefs: [{name: hosts, sectionName: apex}], rules: [{$one}]}
    HTTPRoute/infra/www: {parentRefs: [{name: hosts, sectionName: www}], rules: [{$two}]}
    HTTPRoute/infra/all: {parentRefs: [{name: hosts, sectionName: all-a}, {name: hosts, sectionName: all-b}], rules: [{$three}]}
  requests:
    - hosts http://a.test/ => one
    - hosts http://www.a.test/ => two
    - hosts http://x.a.test/ => three
    - hosts http://x.y.b.test/ => three
    - hosts http://b.test/ => 404

hostname_intersection:
  objects:
    Gateway/infra/narrow:
      gatewayClassName: dedicated
      listeners:
        - {name: exact, port: 80, protocol: HTTP, hostname: www.a.test}
        - {name: wildcard, port: 80, protocol: HTTP, hostname: "*.b.test"}
    HTTPRoute/infra/names:
      {parentRefs: [{name: narrow}], hostnames: [www.a.test, b.test, x.y.b.test, c.test], rules: [{matches: [{path: {value: /names}}], $one}]}
    HTTPRoute/infra/wildcards:
      {parentRefs: [{name: narrow}], hostnames: ["*.a.test", "*.b.test"], rules: [{matches: [{path: {value: /wildcards}}], $two}]}
  requests:
    - narrow http://www.a.test/names => one
    - narrow http://any.test/names -HHost:www.a.test:1234 => one
    - narrow http://x.y.b.test/names => one
    - narrow http://z.b.test/names => 404
    - narrow http://b.test/names => 404
    - narrow http://c.test/names => 404
    - narrow http://www.a.test/wildcards => two
    - narrow http://x.y.b.test/wildcards => two
    - narrow http://other.a.test/wildcards => 404

https_listener:
  objects:
    Gateway/infra/secure:
      gatewayClassName: dedicated
      listeners:
        - {name: any, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: site}]}}
        - {name: named, port: 443, protocol: HTTPS, hostname: b.secure.test, tls: {certificateRefs: [{namespace: apps, name: site}]}}
    ReferenceGrant/apps/to-secrets:
      {from: [{group: gateway.networking.k8s.io, kind: Gateway, namespace: infra}], to: [{group: "", kind: Secret}]}
    HTTPRoute/infra/secure-a: {parentRefs: [{name: secure}], hostnames: [a.secure.test], rules: [{$one}]}
    HTTPRoute/infra/secure-b: {parentRefs: [{name: secure, sectionName: named}], rules: [{$two}]}
  requests:
    - "secure https://a.secure.test/ => one | > x-forwarded-proto: https"
    - secure https://b.secure.test/ --http1.1 => two
    - secure https://c.secure.test/ => 404

invalid_backends:
  objects:
    HTTPRoute/infra/invalid:
      {$main, hostnames: [invalid.test], rules: [
        {matches: [{path: {value: /kind}}], backendRefs: [{group: example.com, kind: Bucket, name: one}]},
        {matches: [{path: {value: /missing}}], backendRefs: [{name: missing, port: 80}]},
        {matches: [{path: {value: /foreign}}], backendRefs: [{namespace: default, name: front, port: 80}]},
        {matches: [{path: {value: /omitted}}]},
        {matches: [{path: {value: /empty}}], backendRefs: []},
        {$one}]}
  requests:
    - main http://invalid.test/ => one
    - main http://invalid.test/kind => 500
    - main http://invalid.test/missing => 500
    - main http://invalid.test/foreign => 500
    - main http://invalid.test/omitted => 500
    - main http://invalid.test/empty => 500

# The scenario then deletes the grant to-one.
reference_grants:
  objects:
    ReferenceGrant/apps/to-one:
      {from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: infra}], to: [{group: "", kind: Service, name: one}]}
    ReferenceGrant/other/for-grpc:
      {from: [{group: gateway.networking.k8s.io, kind: GRPCRoute, namespace: infra}], to: [{group: "", kind: Service}]}
    HTTPRoute/infra/granted:
      {$main, hostnames: [granted.test], rules: [
        {backendRefs: [{namespace: apps, name: one, port: 80}]},
        {matches: [{path: {value: /other-name}}], backendRefs: [{namespace: apps, name: two, port: 80}]},
        {matches: [{path: {value: /other-kind}}], backendRefs: [{namespace: other, name: one, port: 80}]}]}
  requests:
    - main http://granted.test/ => apps/one
    - main http://granted.test/other-name => 500
    - main http://granted.test/other-kind => 500

service_types:
  objects:
    Service/default/headless: {clusterIP: None, selector: {app: front}, ports: [{port: 80, targetPort: 8080}]}
    HTTPRoute/default/headless: {$main, hostnames: [headless.test], rules: [{backendRefs: [{name: headless, port: 80}]}]}
    HTTPRoute/infra/manual: {$main, hostnames: [manual.test], rules: [{$one}, {matches: [{path: {value: /headless}}], $three}]}
  requests:
    - main http://headless.test/ => 200
    - main http://manual.test/ => one
    - main http://manual.test/headless => three

weights:
  objects:
    HTTPRoute/infra/weights:
      {$main, hostnames: [weights.test], rules: [
        {backendRefs: [{name: one, port: 80, weight: 3}, {name: two, port: 80}, {name: three, port: 80, weight: 0}]},
        {matches: [{path: {value: /half}}], backendRefs: [{name: one, port: 80}, {name: missing, port: 80}]}]}
  requests:
    - main http://weights.test/ => one 75% | two 25% | three 0%
    - main http://weights.test/half => one 50% | 500 50%

redirect_host_and_status:
  objects:
    HTTPRoute/infra/moved:
      {$main, hostnames: [moved.test], rules: [
        {filters: [{type: RequestRedirect, requestRedirect: {hostname: new.test}}]},
        {matches: [{path: {value: /forever}}], filters: [{type: RequestRedirect, requestRedirect: {hostname: new.test, statusCode: 301}}]}]}
  requests:
    - "main http://moved.test/page?a=b => 302 | < location: http://new.test/page?a=b"
    - "main http://moved.test/forever => 301 | < location: http://new.test/forever"

request_headers:
  objects:
    HTTPRoute/infra/request-headers:
      {$main, hostnames: [request-headers.test], rules: [{$one, filters: [{type: RequestHeaderModifier, requestHeaderModifier: {
        set: [{name: X-Tier, value: gold}, {name: X-Zone, value: a}], add: [{name: X-Via, value: edge}], remove: [X-Debug]}}]}]}
  requests:
    - "main http://request-headers.test/ => > x-tier: gold | > x-zone: a | > x-via: edge"
    - "main http://request-headers.test/ -Hx-tier:free -HX-VIA:cdn -Hx-debug:1 -Hx-own:1 => > x-tier: gold | > x-via: cdn,edge | no > x-debug | > x-own: 1"

grpc_methods:
  objects:
    GRPCRoute/infra/methods:
      {$main, hostnames: [methods.test], rules: [
        {matches: [{method: {service: shop.Cart, method: Add}}], $one},
        {matches: [{method: {service: shop.Stock}}], $two},
        {matches: [{method: {method: Ping}}], $three},
        {matches: [{method: {service: shop.Broken}}], backendRefs: [{name: missing, port: 80}]}]}
  requests:
    - "main grpc://methods.test/shop.Cart/Add => one | > POST /shop.Cart/Add"
    - main grpc://methods.test/shop.Cart/AddAll => Unimplemented
    - main grpc://methods.test/shop.Stock/Ping => two
    - main grpc://methods.test/shop.Cart/Ping => three
    - main grpc://methods.test/shop.Broken/Add => Unavailable

grpc_headers:
  objects:
    GRPCRoute/infra/headers:
      {$main, hostnames: [metadata.test], rules: [
        {matches: [{headers: [{name: plan, value: free}]}], $one},
        {matches: [{headers: [{name: plan, value: free}, {name: region, value: eu}]}], $two},
        {matches: [{headers: [{name: region, value: us}]}, {headers: [{name: region, value: ca}]}], $three,
         filters: [{type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: region, value: america}]}}]}]}
  requests:
    - main grpc://metadata.test/shop.Cart/Add -Hplan:free => one
    - main grpc://metadata.test/shop.Cart/Add -Hplan:free -Hregion:eu => two
    - "main grpc://metadata.test/shop.Cart/Add -Hregion:ca => three | > region: america"
    - main grpc://metadata.test/shop.Cart/Add -Hregion:eu => Unimplemented

grpc_listener_hostnames:
  objects:
    Gateway/infra/grpc:
      gatewayClassName: dedicated
      listeners:
        - {name: apex, port: 80, protocol: HTTP, hostname: a.test}
        - {name: api, port: 80, protocol: HTTP, hostname: api.a.test}
        - {name: all, port: 80, protocol: HTTP, hostname: "*.a.test"}
    GRPCRoute/infra/apex: {parentRefs: [{name: grpc, sectionName: apex}], rules: [{$one}]}
    GRPCRoute/infra/api: {parentRefs: [{name: grpc, sectionName: api}], rules: [{$two}]}
    GRPCRoute/infra/all: {parentRefs: [{name: grpc, sectionName: all}], rules: [{$three}]}
  requests:
    - grpc grpc://a.test/shop.Cart/Add => one
    - grpc grpc://api.a.test/shop.Cart/Add => two
    - grpc grpc://x.y.a.test/shop.Cart/Add => three
    - grpc grpc://b.test/shop.Cart/Add => Unimplemented

grpc_weights:
  objects:
    GRPCRoute/infra/weights:
      {$main, hostnames: [grpc-weights.test], rules: [
        {backendRefs: [{name: one, port: 80, weight: 3}, {name: two, port: 80}, {name: three, port: 80, weight: 0}]}]}
  requests:
    - main grpc://grpc-weights.test/shop.Cart/Add => one 75% | two 25% | three 0%
