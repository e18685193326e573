//! The gRPC metadata with which a client names the node that it wants. Any other node of the cluster *relays* the call.

/// In a request: the ID of the cluster, a slash, and the ID of the node.
pub const NODE_HEADER: &str = "kvorum-node";
/// Present in a request or a response that a node has relayed. In a request, it contains the address of the caller.
pub const RELAYED_HEADER: &str = "kvorum-relayed";
/// In a relayed request: the name of the caller. Ignored unless the connection has the certificate of a node.
pub const CALLER_HEADER: &str = "kvorum-caller";
/// In a relayed request: the SHA-256 hash of the key in the caller's certificate, in hexadecimal. Ignored like
/// [`CALLER_HEADER`].
pub const CALLER_KEY_HEADER: &str = "kvorum-caller-key";
