//! How current the results of a query must be.

kvorum_types::named_enum! {
    /// The writes for which a query waits, because indexes are updated asynchronously.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub enum Freshness {
        /// The acknowledged writes of this client and its clones.
        OwnWrites = "own-writes",
        /// The acknowledged writes of all clients. This is the default.
        Latest = "latest",
        /// None: the query reads the index as it is, even if a shard with indexed rows is unavailable.
        Stale = "stale",
    }
}
