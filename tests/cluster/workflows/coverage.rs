//! docs/reference/temporal-api.md must state correctly for each call of Temporal's API whether kvorum supports it.

use kvorum_temporal_server::{METHODS, api};
use prost_reflect::{DescriptorPool, MethodDescriptor};

/// Returns the calls of `WorkflowService` and `OperatorService`, each with its gRPC path.
pub fn all_calls() -> Vec<(String, MethodDescriptor)> {
    let pool = DescriptorPool::decode(api::DESCRIPTORS).expect("descriptors");
    let services = [
        "temporal.api.workflowservice.v1.WorkflowService",
        "temporal.api.operatorservice.v1.OperatorService",
    ];
    let methods = services
        .map(|name| {
            pool.get_service_by_name(name)
                .expect("a service")
                .methods()
                .collect::<Vec<_>>()
        })
        .concat();
    methods
        .into_iter()
        .map(|method| {
            (
                format!("/{}/{}", method.parent_service().full_name(), method.name()),
                method,
            )
        })
        .collect()
}

#[test]
fn the_documentation_lists_every_call_with_its_state() {
    let (_, table) = include_str!("../../../docs/reference/temporal-api.md")
        .split_once("\n## All calls")
        .expect("the section");
    let (supported, unsupported) = table
        .split_once("\n### Not supported")
        .expect("the subsection");
    let is_misplaced = |(path, method): &(String, MethodDescriptor)| {
        let listed =
            [supported, unsupported].map(|text| text.contains(&format!("`{}`", method.name())));
        let is_supported = METHODS.iter().any(|it| it.path == path);
        listed != [is_supported, !is_supported]
    };
    let misplaced: Vec<_> = all_calls()
        .into_iter()
        .filter(is_misplaced)
        .map(|(path, _)| path)
        .collect();
    assert!(
        misplaced.is_empty(),
        "missing, or in the wrong table: {misplaced:#?}"
    );
}
