//! The machines for workers and commands.

use kvorum_sim_hosts::{CrashKind, Machine};
use parking_lot::Mutex;

/// Machines are reused, because each one slows the simulation down.
static UNUSED: Mutex<Vec<Machine>> = Mutex::new(Vec::new());
static ADDED: Mutex<Vec<Machine>> = Mutex::new(Vec::new());

/// Returns all machines that are not nodes.
pub fn client_machines() -> Vec<Machine> {
    ADDED
        .lock()
        .iter()
        .copied()
        .chain([Machine::CONTROLLER])
        .collect()
}

fn add() -> Machine {
    let machine = Machine::add();
    ADDED.lock().push(machine);
    machine
}

/// A program on a machine of its own. It is killed when this value is dropped.
pub struct SimulatedProgram(pub Machine);

impl SimulatedProgram {
    pub fn start(program: impl Future<Output = ()> + 'static) -> Self {
        let machine = UNUSED.lock().pop().unwrap_or_else(add);
        machine.start(|| async {
            program.await;
            Ok(())
        });
        Self(machine)
    }
}

impl Drop for SimulatedProgram {
    fn drop(&mut self) {
        self.0.crash(CrashKind::Kill);
        UNUSED.lock().push(self.0);
    }
}
