//! Implements a tonic service from `async fn`s, like `#[async_trait]`, but compiles much faster.
//!
//! `#[async_trait]` adds lifetime bounds to each method, and rustc does not cache trait queries under such bounds. It then proves `Send` for
//! the whole replicated state and the Raft library again at every `await`, which is two thirds of the time to check a service. Here each
//! body is compiled in a method without bounds, and the trait's method only calls it.

/// Takes `impl Trait for Type { ... }` with associated types and `async fn`s that have `&self` and one argument.
/// rustfmt formats the content only if the call has parentheses and the `impl` has a doc comment.
#[macro_export]
macro_rules! grpc_service {
    ($(#[$attribute:meta])* impl $(<$param:ident: $bound:ident>)? $service:ident for $type:ty { $($items:tt)* }) => {
        $(#[$attribute])*
        impl $(<$param: $bound>)? $service for $type {
            $crate::grpc_service!(@items [$($param: $bound)?] $service, $type, $($items)*);
        }
    };
    (@items $generics:tt $service:ident, $type:ty,) => {};
    (@items $generics:tt $service:ident, $type:ty, type $name:ident = $stream:ty; $($rest:tt)*) => {
        type $name = $stream;
        $crate::grpc_service!(@items $generics $service, $type, $($rest)*);
    };
    (
        @items [$($generics:tt)*] $service:ident, $type:ty,
        $(#[$attribute:meta])*
        async fn $name:ident(&$this:ident, $argument:tt: $request:ty $(,)?) -> $result:ty $body:block
        $($rest:tt)*
    ) => {
        $(#[$attribute])*
        fn $name<'service, 'call>(&'service self, request: $request) -> futures_util::future::BoxFuture<'call, $result>
        where
            'service: 'call,
            Self: 'call,
        {
            trait Handler: $service {
                fn handle(&self, request: $request) -> futures_util::future::BoxFuture<'_, $result>;
            }
            impl<$($generics)*> Handler for $type {
                fn handle(&$this, $argument: $request) -> futures_util::future::BoxFuture<'_, $result> {
                    Box::pin(async move {
                        let result: $result = $body;
                        result
                    })
                }
            }
            Handler::handle(self, request)
        }
        $crate::grpc_service!(@items [$($generics)*] $service, $type, $($rest)*);
    };
}
