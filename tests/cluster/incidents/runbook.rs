//! Runs the commands of the pages in `docs/runbooks`.

use std::path::Path;

use crate::documents;
use crate::support::Cluster;

/// Runs the commands of a runbook in the cluster's directory, and returns their output. Fails if a command fails.
///
/// `page` is a name such as `disk-full`, or `disk-full#Free space` for the section with this heading. The commands can use
/// `KVORUM_ENDPOINTS` and `variables`. They start and stop nodes with `systemctl`, which does nothing here, because the
/// test owns the processes: it runs one section, starts or stops the node, and runs the next section.
pub async fn run(cluster: &Cluster, page: &str, variables: &[(&str, &str)]) -> String {
    let endpoints = cluster.endpoints().join(",");
    run_in(
        cluster.dir.path(),
        page,
        &[&[("KVORUM_ENDPOINTS", &*endpoints)], variables].concat(),
    )
    .await
}

/// Like [`run`], without a cluster.
pub async fn run_in(directory: &Path, page: &str, variables: &[(&str, &str)]) -> String {
    let (name, heading) = page
        .split_once('#')
        .map_or((page, None), |(name, heading)| (name, Some(heading)));
    let path = format!("docs/runbooks/{name}.md");
    let text = std::fs::read_to_string(path).expect("the runbook exists");
    let section = heading.map_or(&*text, |heading| {
        let mut sections = text.split("\n## ");
        sections
            .find(|section| section.lines().next() == Some(heading))
            .expect("the section exists")
    });
    assert!(
        section.contains("```sh") || section.contains("```console"),
        "{page} has no commands"
    );
    let document = format!("```sh\nsystemctl() {{ :; }}\n```\n{section}");
    let mut bash = documents::shell(directory, "");
    bash.envs(variables.iter().copied());
    tokio::task::spawn_blocking(move || documents::run(bash, &document))
        .await
        .expect("the runbook works")
}
