//! Tests of the placement driver's decisions: one table for each rule, and random histories of clusters.

mod disks_and_load;
mod growth;
mod histories;
mod notation;
mod proximity;
mod rules;
mod simulation;
