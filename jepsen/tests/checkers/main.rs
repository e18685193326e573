//! Tests of the checkers. They form one program, so that the code which they share is compiled once.

mod changelog;
mod command;
mod generated;
mod histories;
mod index;
mod oracle;
mod saga;
mod staleness;
mod support;
