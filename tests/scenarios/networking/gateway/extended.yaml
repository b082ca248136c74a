# Traffic cases for the extended features of the Gateway API. core.yaml describes the format, and has the Gateway main.

methods_and_query_parameters:
  objects:
    HTTPRoute/infra/query:
      {$main, hostnames: [query.test], rules: [
        {name: by-query, matches: [{queryParams: [{name: sort, value: price}]}], $one},
        {matches: [{queryParams: [{name: sort, value: price}, {name: page, value: "2"}]}, {method: DELETE}], $two},
        {matches: [{headers: [{name: track, value: beta}]}, {path: {value: /long}}], $three}]}
  requests:
    - main http://query.test/?sort=price => one
    - main http://query.test/?page=2&other=1&sort=price => two
    - main http://query.test/?sort=Price => 404
    - main http://query.test/?Sort=price => 404
    - main http://query.test/ -XDELETE => two
    # A longer path wins over a method, a method over headers, and headers over query parameters.
    - main http://query.test/long -XDELETE => three
    - main http://query.test/ -XDELETE -Htrack:beta => two
    - main http://query.test/?sort=price&page=2 -Htrack:beta => three

redirects:
  objects:
    HTTPRoute/infra/redirects:
      {$main, hostnames: [redirects.test], rules: [
        {matches: [{path: {value: /scheme}}], filters: [{type: RequestRedirect, requestRedirect: {scheme: https, statusCode: 308}}]},
        {matches: [{path: {value: /port}}], filters: [{type: RequestRedirect, requestRedirect: {port: 8443, statusCode: 307}}]},
        {matches: [{path: {value: /full}}], filters: [{type: RequestRedirect, requestRedirect: {
          statusCode: 303, path: {type: ReplaceFullPath, replaceFullPath: /done}}}]},
        {matches: [{path: {value: /old}}], filters: [{type: RequestRedirect, requestRedirect: {
          path: {type: ReplacePrefixMatch, replacePrefixMatch: /new}}}]}]}
  requests:
    - "main http://redirects.test/scheme => 308 | < location: https://redirects.test/scheme"
    - "main http://redirects.test/port => 307 | < location: http://redirects.test:8443/port"
    - "main http://redirects.test/full/7 => 303 | < location: http://redirects.test/done"
    - "main http://redirects.test/old/7?a=b => 302 | < location: http://redirects.test/new/7?a=b"

rewrites:
  objects:
    HTTPRoute/infra/rewrites:
      {$main, hostnames: [rewrites.test], rules: [
        {matches: [{path: {value: /host}}], $one, filters: [{type: URLRewrite, urlRewrite: {hostname: inner.test}}]},
        {matches: [{path: {value: /full}}], $one, filters: [{type: URLRewrite, urlRewrite: {path: {type: ReplaceFullPath, replaceFullPath: /x}}}]},
        {matches: [{path: {value: /old}}], $one, filters: [{type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /new}}}]},
        {matches: [{path: {value: /strip}}], $one, filters: [{type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /}}}]}]}
  requests:
    - "main http://rewrites.test/host => > host: inner.test | > GET /host"
    - main http://rewrites.test/full/7?a=b => > GET /x?a=b
    - main http://rewrites.test/old/7/ => > GET /new/7/
    - main http://rewrites.test/strip/7 => > GET /7
    - main http://rewrites.test/strip => > GET /

response_and_backend_headers:
  objects:
    HTTPRoute/infra/response-headers:
      {$main, hostnames: [response-headers.test], rules: [{
        filters: [{type: ResponseHeaderModifier, responseHeaderModifier: {
          set: [{name: X-Kept, value: "2"}], add: [{name: X-New, value: "1"}], remove: [X-Internal]}}],
        backendRefs: [{name: one, port: 80, filters: [{type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: X-Side, value: blue}]}}]}]}]}
  requests:
    - "main http://response-headers.test/ => < x-kept: 2 | no < x-kept: 1 | < x-new: 1 | no < x-internal | > x-side: blue"

timeouts:
  objects:
    HTTPRoute/infra/timeouts:
      {$main, hostnames: [timeouts.test], rules: [
        {matches: [{path: {value: /request}}], $one, timeouts: {request: 100ms}},
        {matches: [{path: {value: /backend}}], $one, timeouts: {backendRequest: 100ms}},
        {matches: [{path: {value: /unlimited}}], $one, timeouts: {request: 0s, backendRequest: 0s}},
        {$one, timeouts: {request: 1m}}]}
  requests:
    - main http://timeouts.test/request/stall => 504
    - main http://timeouts.test/backend/stall => 504
    - main http://timeouts.test/unlimited => one
    - main http://timeouts.test/ => one

backend_protocols:
  objects:
    HTTPRoute/infra/protocols:
      {$main, hostnames: [protocols.test], rules: [{$one}, {matches: [{path: {value: /h2c}}], backendRefs: [{name: one, port: 81}]}]}
  requests:
    - "main http://protocols.test/h2c => protocol: HTTP/2"
    - "main http://protocols.test/ --http2-prior-knowledge => protocol: HTTP/1.1"
    - main http://protocols.test/ -HConnection:upgrade -HUpgrade:websocket => 101

listener_ports_and_static_address:
  objects:
    Gateway/infra/ports:
      gatewayClassName: dedicated
      addresses: [{value: 10.89.0.229}]
      listeners:
        - {name: default, port: 80, protocol: HTTP}
        - {name: other, port: 8080, protocol: HTTP}
        - {name: secure, port: 8443, protocol: HTTPS, tls: {certificateRefs: [{name: site}]}}
    HTTPRoute/infra/port-80: {parentRefs: [{name: ports, port: 80}], rules: [{$one}]}
    HTTPRoute/infra/port-8080:
      {parentRefs: [{name: ports, sectionName: other, port: 8080}, {name: ports, sectionName: secure}], rules: [
        {$two}, {matches: [{path: {value: /away}}], filters: [{type: RequestRedirect, requestRedirect: {hostname: new.test}}]}]}
  requests:
    - ports http://any.test/ => one
    - "ports http://any.test:8080/ => two | > x-forwarded-port: 8080"
    - ports https://a.secure.test:8443/ => two
    - "ports http://any.test:8080/away => < location: http://new.test:8080/away"

listener_isolation:
  objects:
    Gateway/infra/isolated:
      gatewayClassName: dedicated
      listeners:
        - {name: any, port: 80, protocol: HTTP}
        - {name: wildcard, port: 80, protocol: HTTP, hostname: "*.a.test"}
        - {name: empty, port: 80, protocol: HTTP, hostname: admin.a.test}
    HTTPRoute/infra/isolated-any: {parentRefs: [{name: isolated, sectionName: any}], hostnames: [b.test, x.a.test], rules: [{$one}]}
    HTTPRoute/infra/isolated-wildcard:
      {parentRefs: [{name: isolated, sectionName: wildcard}], rules: [{matches: [{path: {value: /wildcard}}], $two}]}
  requests:
    - isolated http://b.test/ => one
    - isolated http://x.a.test/wildcard => two
    - isolated http://x.a.test/ => 404
    - isolated http://admin.a.test/wildcard => 404

tls_passthrough:
  objects:
    Gateway/infra/tunnel:
      gatewayClassName: dedicated
      listeners:
        - {name: tunnel, port: 443, protocol: TLS, hostname: "*.tunnel.test", tls: {mode: Passthrough}}
        - {name: https, port: 443, protocol: HTTPS, hostname: "*.secure.test", tls: {certificateRefs: [{name: site}]}}
    TLSRoute/infra/tunnel-a: {parentRefs: [{name: tunnel}], hostnames: [a.tunnel.test], rules: [{$one}]}
    TLSRoute/infra/tunnel-b: {parentRefs: [{name: tunnel}], hostnames: [b.tunnel.test], rules: [{$two}]}
    TLSRoute/infra/tunnel-c: {parentRefs: [{name: tunnel}], hostnames: [c.tunnel.test], rules: [{backendRefs: [{name: missing, port: 80}]}]}
    HTTPRoute/infra/beside-tunnel: {parentRefs: [{name: tunnel}], rules: [{$three}]}
  requests:
    - "tunnel https://a.tunnel.test/ => one | protocol: TLS | no > x-forwarded-for"
    - tunnel https://b.tunnel.test/ => two
    - tunnel https://c.tunnel.test/ => no status
    - tunnel https://d.tunnel.test/ => no backend
    - "tunnel https://a.secure.test/ => three | protocol: HTTP/1.1"

unsupported_filter:
  objects:
    HTTPRoute/infra/unsupported:
      {$main, hostnames: [unsupported.test], rules: [
        {$one}, {matches: [{path: {value: /admin}}], $one, filters: [{type: ExtensionRef, extensionRef: {group: example.com, kind: Login, name: a}}]}]}
  requests:
    - main http://unsupported.test/ => one
    - main http://unsupported.test/admin => 500
