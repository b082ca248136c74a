//! Predicts the effect of a change or a failure by running the reconcilers on a copy of the state.
