//! The Gateway API: compiles its objects into routes for nodes and into status conditions.
