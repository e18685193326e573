//! An empty library. Its manifest explains why.
