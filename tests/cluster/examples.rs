//! Runs the example programs against a cluster, as their documentation describes.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use kvorum::client::{SagaFilter, SagaStatus, ScanOptions};
use kvorum_test_support::{build_dir, seeded};

use crate::support::Cluster;

pub fn output(command: &mut Command) -> String {
    let output = command
        .output()
        .unwrap_or_else(|error| panic!("{command:?} can't be started: {error}"));
    let out = String::from_utf8_lossy(&output.stdout);
    let err = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "{command:?}: {}\n{out}{err}",
        output.status
    );
    out.into_owned()
}

pub fn rust_example(name: &str) -> Command {
    let path = build_dir().join("examples").join(name);
    assert!(
        path.exists(),
        "{} does not exist: `scripts/test --all` builds the examples; before `cargo test --test cluster`, run \
         `cargo build --workspace --features kvorum-examples/all --examples`",
        path.display()
    );
    Command::new(path)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the examples: run scripts/test --all"]
async fn the_rust_examples_print_the_expected_output() {
    let cluster = Cluster::start(3, 8).await;
    // Run the examples twice: the data of the first run must not affect the second run.
    for _ in 0..2 {
        let text = output(rust_example("quickstart").args(cluster.endpoints()));
        for line in [
            "connected to cluster ",
            "put and got b\"blue\", version ",
            "swapped to red, version ",
            "it was Some(b\"blue\")",
            "visits: 3\n",
            "batch: conditions met true",
            "  b\"quickstart/award\" = b\"third visit\"\n",
            "  b\"quickstart/colour\" = b\"red\"\n",
            "  b\"quickstart/visits\" = b\"4\"\n",
        ] {
            assert!(text.contains(line), "{line:?} is not in:\n{text}");
        }
        let mut typed = rust_example("typed");
        let text = output(typed.env("KVORUM_ENDPOINTS", cluster.endpoints().join(",")));
        assert!(text.contains("ten deliveries, stock Some(10)\n"), "{text}");
        assert!(
            text.contains("pear: Product { name: \"Pear\", stock: 7 }"),
            "{text}"
        );
        let text = output(rust_example("projection").args(cluster.endpoints()));
        for line in [
            "b\"view/ann/orders\" = b\"2\"\n",
            "b\"view/ann/amount\" = b\"38\"\n",
            "b\"view/bob/orders\" = b\"0\"\n",
        ] {
            assert!(text.contains(line), "{line:?} is not in:\n{text}");
        }
        let text = output(rust_example("bank").args(cluster.endpoints()));
        for line in [
            "opened 16 accounts at ",
            "10 audits during the transfers found the correct total\n",
            " of 200 transfers made, in ",
            "the total is correct: 1600\n",
        ] {
            assert!(text.contains(line), "{line:?} is not in:\n{text}");
        }
    }
}

#[test]
#[ignore = "needs the examples: run scripts/test --all"]
fn the_embedded_example_finds_earlier_rows() {
    let dir = tempfile::tempdir().expect("a directory");
    let run = || output(rust_example("embedded").arg(dir.path().join("data")));
    let first = run();
    assert!(
        first.contains("run 1 on ") && first.contains("  b\"embedded/run/000001\" at "),
        "{first}"
    );
    let second = run();
    assert!(second.contains("run 2 on "), "{second}");
    for row in ["000001", "000002"] {
        assert!(
            second.contains(&format!("  b\"embedded/run/{row}\" at ")),
            "{second}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn the_trip_example_sells_only_completed_trips() {
    let python = crate::python::interpreter();
    let cluster = Cluster::start(3, 8).await;
    let trips = || {
        let mut trip = rust_example("trip");
        trip.args(["--endpoints", &cluster.endpoints().join(",")])
            .args(["--sagas", "60", "--fail-percent", "20"])
            .args(["--seed", &seeded::random::<u32>().to_string()]);
        trip
    };
    for text in [
        output(&mut trips()),
        output(trips().arg("--python").arg(python)),
    ] {
        assert!(text.contains("\n60 trips in "), "{text}");
    }

    let client = cluster.client().await;
    let sagas = client
        .sagas()
        .list(SagaFilter::all())
        .all()
        .await
        .expect("the sagas");
    let completed = sagas
        .iter()
        .filter(|saga| saga.status == SagaStatus::Completed)
        .count();
    let orders = client
        .scan(ScanOptions::prefix("trip/"))
        .collect_rows()
        .await
        .expect("the orders");
    let sold = orders
        .iter()
        .filter(|order| String::from_utf8_lossy(&order.record.value).contains("\"sold\""))
        .count();
    assert_eq!(sagas.len(), 120);
    assert!(
        0 < completed && completed < 120,
        "{completed} trips were completed"
    );
    assert_eq!(sold, completed);
}

/// Returns the path of a Python interpreter that has the packages in `requirements`. The first call installs
/// the packages into a virtual environment in the target directory.
pub fn python(requirements: &Path) -> PathBuf {
    let required = fs::read_to_string(requirements).expect("the requirements");
    let dir = build_dir().join("python").join(
        requirements
            .parent()
            .and_then(Path::file_name)
            .expect("a directory"),
    );
    fs::create_dir_all(&dir).expect("a directory");
    let lock = File::create(dir.join("lock")).expect("a lock file");
    lock.lock().expect("locked");
    let venv = dir.join("venv");
    let installed_marker = dir.join("installed");
    let python = venv.join("bin/python");
    // The scripts of a virtual environment contain its path, so it can't be moved.
    let required = format!("{}\n{required}", venv.display());
    if fs::read_to_string(&installed_marker).is_ok_and(|installed| installed == required)
        && python.exists()
    {
        return python;
    }
    let result = Command::new("python3")
        .args(["-m", "venv", "--clear", "--without-pip"])
        .arg(&venv)
        .output();
    let error = match result {
        Ok(output) if output.status.success() => None,
        Ok(output) => {
            Some(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
        }
        Err(error) => Some(error.to_string()),
    };
    if let Some(error) = error {
        panic!(
            "`python3 -m venv` failed: install Python with the module venv (Debian: apt-get install \
             python3-venv; `scripts/setup --test-all` does), then run the test again.\n{error}"
        );
    }
    let install = Command::new("python3")
        .args(["-m", "pip", "--python"])
        .arg(&python)
        .args([
            "install",
            "--quiet",
            "--no-compile",
            "--disable-pip-version-check",
            "-r",
        ])
        .arg(requirements)
        .output()
        .expect("pip runs");
    assert!(
        install.status.success(),
        "the packages can't be installed into {}: the test needs pip 22.3 or later, and PyPI or a mirror \
         of it.\n{}",
        venv.display(),
        String::from_utf8_lossy(&install.stderr)
    );
    fs::write(installed_marker, required).expect("written");
    python
}
