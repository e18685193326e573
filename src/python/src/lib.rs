//! The native module of kvorum's Python package.
