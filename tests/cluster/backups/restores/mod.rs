//! A restore that succeeds has done what a first attempt would have done, says what it has left out, and leaks nothing.

mod access;
mod consumers;
mod expiry;
mod repeated;
