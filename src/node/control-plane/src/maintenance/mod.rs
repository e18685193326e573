//! Background tasks that delete expired keys and free disk space.
//!
//! | Module | Task |
//! | --- | --- |
//! | `expiry` | deletes the keys whose time to live has passed |
//! | `gc` | decides up to which timestamp each shard may delete its history |
//! | `protected_history` | keeps the history that long work needs, while there is space for it |
//! | `compaction` | rewrites the files that contain deleted data |

pub mod compaction;
pub mod expiry;
pub mod gc;
pub mod protected_history;
