//! Runs the golden scripts in `src/testscripts`.

use std::fmt::Write as _;

use goldenscript::{ArgumentConsumer, Command, Context, Runner};

use crate::{Oracle, OracleClock, PhysicalClock, PhysicalMs};
use kvorum_test_support::{self as testing, ScriptResult};
use kvorum_types::Timestamp;

struct OracleScript {
    oracle: Oracle,
    clock: PhysicalClock,
    oracle_clock: OracleClock,
}

/// Formats a timestamp as `MILLISECONDS+LOGICAL`.
fn show(ts: Timestamp) -> String {
    match ts {
        Timestamp::MAX => "max".into(),
        ts => format!("{}+{}", ts.ms(), ts.logical()),
    }
}

/// Parses `MILLISECONDS+LOGICAL`, `MILLISECONDS` or `max`.
fn parse(text: &str) -> ScriptResult<Timestamp> {
    Ok(match text.split_once('+') {
        _ if text == "max" => Timestamp::MAX,
        Some((ms, logical)) => Timestamp::from_ms(ms.parse()?).plus(logical.parse()?),
        None => Timestamp::from_ms(text.parse()?),
    })
}

fn now(args: &mut ArgumentConsumer<'_>) -> ScriptResult<PhysicalMs> {
    Ok(PhysicalMs(testing::optional(args, "now")?.ok_or("no now")?))
}

/// Parses `wall=MS mono=MS`: the wall clock in milliseconds since the start of 2025, and the monotonic clock.
fn clocks(args: &mut ArgumentConsumer<'_>) -> ScriptResult<(u64, u64)> {
    let wall: i64 = testing::optional(args, "wall")?.ok_or("no wall")?;
    let mono = testing::optional(args, "mono")?.ok_or("no mono")?;
    Ok((Timestamp::UNIX_OFFSET_MS.saturating_add_signed(wall), mono))
}

impl Runner for OracleScript {
    type Command = Command;

    fn run(&mut self, command: &Command, _context: &Context) -> ScriptResult<String> {
        let mut args = command.consume_args();
        let mut out = String::new();
        match command.name.as_str() {
            "lead" => self.oracle = Oracle::new(parse(args.next_pos().ok_or("no ceiling")?)?),
            "allocate" => {
                let count = args.next_pos().ok_or("no count")?.parse()?;
                match self.oracle.allocate(now(&mut args)?, count) {
                    Ok(first) => {
                        write!(out, "{count} from {}", show(first))?;
                        if count > 0 {
                            write!(out, " to {}", show(self.oracle.last()))?;
                        }
                    }
                    Err(need) => write!(out, "needs a ceiling of {}", show(need.at_least))?,
                }
            }
            "next_ceiling" => match self.oracle.next_ceiling(now(&mut args)?) {
                Some(to) => write!(out, "raise to {}", show(to))?,
                None => write!(out, "no raise due")?,
            },
            "raise" => {
                self.oracle
                    .raise_ceiling(parse(args.next_pos().ok_or("no ceiling")?)?);
                write!(out, "ceiling {}", show(self.oracle.ceiling()))?;
            }
            "start" => {
                let (wall, mono) = clocks(&mut args)?;
                self.clock = PhysicalClock::new(wall, mono);
            }
            "advance_to" => {
                let time = PhysicalMs(args.next_pos().ok_or("no time")?.parse()?);
                let mono = testing::optional(&mut args, "mono")?.ok_or("no mono")?;
                self.oracle_clock.advance_to(time, mono);
                write!(out, "{}", self.oracle_clock.now(mono).0)?;
            }
            "read" => {
                let (wall, mono) = clocks(&mut args)?;
                let reading = self.clock.read(wall, mono);
                write!(out, "{}", reading.now.0)?;
                if let Some(jump) = reading.ignored_jump_ms {
                    write!(out, ", ignored a jump of {jump} ms")?;
                }
            }
            name => return Err(format!("unknown command {name}").into()),
        }
        args.reject_next()?;
        Ok(out)
    }
}

#[test]
fn scripts() {
    testing::run_scripts("src/testscripts", || OracleScript {
        oracle: Oracle::new(Timestamp::ZERO),
        oracle_clock: OracleClock::default(),
        clock: PhysicalClock::new(Timestamp::UNIX_OFFSET_MS, 0),
    });
}
