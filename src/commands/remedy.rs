//! The advice for errors that an atomic namespace would cure.

/// Expands to the advice to make a namespace atomic, optionally followed by an alternative.
#[macro_export]
macro_rules! atomic_remedy {
    () => {
        "make the namespace atomic (`dynamomini namespace set NAME --atomic true`)"
    };
    ($alternative:literal) => {
        concat!($crate::atomic_remedy!(), ", or ", $alternative)
    };
}

pub const MAKE_ATOMIC: &str = atomic_remedy!();
