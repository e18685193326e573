//! The consistency conditions of clause 3.3.2, for a database in which no order has been delivered.
//!
//! Each condition is an equation for a warehouse, a district or a single row. Rows add to its left or its right side, so
//! a missing row is detected like a wrong value. Condition 7 is omitted, because only Delivery sets its columns.

use std::collections::BTreeMap;

use kvorum::tuple::{self, Element, TupleKey};
use kvorum::types::value::json;

use super::schema::{
    CUSTOMER, Customer, D_NEXT_O_ID, D_YTD, HISTORY, History, NEW_ORDER, ORDER, ORDER_LINE, Order,
    OrderLine, Rows, STOCK, Stock, W_YTD,
};
use crate::Result;

const DISTRICT_TOTALS: &str = "3.3.2.1: W_YTD = sum(D_YTD)";
const LAST_ORDER: &str = "3.3.2.2: D_NEXT_O_ID - 1 = max(O_ID)";
const LAST_NEW_ORDER: &str = "3.3.2.2: D_NEXT_O_ID - 1 = max(NO_O_ID)";
const NO_GAPS: &str = "3.3.2.3: max(NO_O_ID) - min(NO_O_ID) + 1 = count(NEW-ORDER)";
const DISTRICT_LINES: &str = "3.3.2.4: sum(O_OL_CNT) = count(ORDER-LINE)";
const UNDELIVERED: &str = "3.3.2.5: an undelivered order has a row in NEW-ORDER";
const ORDER_LINES: &str = "3.3.2.6: O_OL_CNT = count(ORDER-LINE)";
const WAREHOUSE_HISTORY: &str = "3.3.2.8: W_YTD = sum(H_AMOUNT)";
const DISTRICT_HISTORY: &str = "3.3.2.9: D_YTD = sum(H_AMOUNT)";
const CUSTOMER_HISTORY: &str = "3.3.2.10: -C_BALANCE = sum(H_AMOUNT)";
const ORDER_COUNT: &str = "3.3.2.11: count(ORDER) = count(NEW-ORDER)";
const BALANCE: &str = "3.3.2.12: -C_BALANCE = C_YTD_PAYMENT";
// The specification has no condition for the stock, which is all that a New-Order writes in other shards.
const SOLD: &str = "S_YTD = sum(OL_QUANTITY)";
const ALL_ORDERS: &str = "acknowledged New-Orders = count(ORDER)";
const ALL_PAYMENTS: &str = "acknowledged Payments = count(HISTORY)";

/// The numbers of transactions whose commits the clients have seen.
#[derive(Default)]
pub struct Acknowledged {
    pub orders: i64,
    pub payments: i64,
}

/// Both sides of each condition, for each ID to which it applies.
#[derive(Default)]
struct Equations(BTreeMap<(&'static str, Vec<i64>), (i64, i64)>);

impl Equations {
    fn sides(&mut self, condition: &'static str, id: &[i64]) -> &mut (i64, i64) {
        self.0.entry((condition, id.to_vec())).or_default()
    }

    /// Adds a row. Rows must be added in key order, so that the last order of a district has the highest number.
    fn add(&mut self, table: &str, id: &[i64], value: &[u8]) -> Result<()> {
        match (table, id) {
            (W_YTD, _) => {
                self.sides(DISTRICT_TOTALS, id).0 = json(value)?;
                self.sides(WAREHOUSE_HISTORY, id).0 = json(value)?;
            }
            (D_YTD, &[warehouse, _]) => {
                self.sides(DISTRICT_TOTALS, &[warehouse]).1 += json::<i64>(value)?;
                self.sides(DISTRICT_HISTORY, id).0 = json(value)?;
            }
            (D_NEXT_O_ID, _) => {
                let last = json::<i64>(value)? - 1;
                self.sides(LAST_ORDER, id).0 = last;
                self.sides(LAST_NEW_ORDER, id).0 = last;
            }
            (ORDER, &[warehouse, district, number]) => {
                let order: Order = json(value)?;
                self.sides(LAST_ORDER, &[warehouse, district]).1 = number;
                self.sides(DISTRICT_LINES, &[warehouse, district]).0 += order.lines;
                self.sides(ORDER_COUNT, &[warehouse, district]).0 += 1;
                self.sides(UNDELIVERED, id).0 = 1;
                self.sides(ORDER_LINES, id).0 = order.lines;
                self.sides(ALL_ORDERS, &[]).1 += 1;
            }
            (NEW_ORDER, &[warehouse, district, number]) => {
                let previous = std::mem::replace(
                    &mut self.sides(LAST_NEW_ORDER, &[warehouse, district]).1,
                    number,
                );
                let (span, count) = self.sides(NO_GAPS, &[warehouse, district]);
                *span += if *count == 0 { 1 } else { number - previous };
                *count += 1;
                self.sides(ORDER_COUNT, &[warehouse, district]).1 += 1;
                self.sides(UNDELIVERED, id).1 = 1;
            }
            (ORDER_LINE, &[warehouse, district, order, _]) => {
                let line: OrderLine = json(value)?;
                self.sides(DISTRICT_LINES, &[warehouse, district]).1 += 1;
                self.sides(ORDER_LINES, &[warehouse, district, order]).1 += 1;
                self.sides(SOLD, &line.stock).1 += line.quantity;
            }
            (HISTORY, &[warehouse, district, _]) => {
                let history: History = json(value)?;
                self.sides(WAREHOUSE_HISTORY, &[warehouse]).1 += history.amount;
                self.sides(DISTRICT_HISTORY, &[warehouse, district]).1 += history.amount;
                self.sides(CUSTOMER_HISTORY, &history.customer).1 += history.amount;
                self.sides(ALL_PAYMENTS, &[]).1 += 1;
            }
            (CUSTOMER, _) => {
                let customer: Customer = json(value)?;
                self.sides(CUSTOMER_HISTORY, id).0 = -customer.balance;
                *self.sides(BALANCE, id) = (-customer.balance, customer.ytd_payment);
            }
            (STOCK, _) => self.sides(SOLD, id).0 = json::<Stock>(value)?.ytd,
            // The other tables never change.
            _ => {}
        }
        Ok(())
    }
}

/// Returns each violated condition with one example. Fails if a row can't be decoded.
pub fn violations(
    rows: &Rows,
    acknowledged: &Acknowledged,
) -> Result<BTreeMap<&'static str, String>> {
    let mut equations = Equations::default();
    equations.sides(ALL_ORDERS, &[]).0 = acknowledged.orders;
    equations.sides(ALL_PAYMENTS, &[]).0 = acknowledged.payments;
    for (key, value) in rows {
        let elements = tuple::decode(key)?;
        let Some(Element::String(table)) = elements.get(2) else {
            return Err(format!("the key {elements:?} names no table").into());
        };
        let id: Vec<i64> = elements
            .iter()
            .cloned()
            .filter_map(i64::from_element)
            .collect();
        equations.add(table, &id, value)?;
    }
    let violated = equations
        .0
        .into_iter()
        .filter(|(_, (left, right))| left != right);
    Ok(violated
        .map(|((condition, id), (left, right))| {
            (condition, format!("{left} != {right} for the ID {id:?}"))
        })
        .collect())
}

#[cfg(test)]
mod tests {
    use super::super::random::Scale;
    use super::super::schema::{encode, initial_rows, key};
    use super::*;

    /// Returns a warehouse after three orders and one payment. The stock and the customer are remote.
    fn consistent_rows() -> Result<Rows> {
        let mut rows = initial_rows(Scale::new(2, 1000), 1)?;
        for order in 1..=3 {
            let line = OrderLine {
                stock: [2, 7],
                quantity: 2,
                ..OrderLine::default()
            };
            rows.insert(
                key(ORDER, &[1, 4, order]),
                encode(&Order {
                    lines: 1,
                    ..Order::default()
                })?,
            );
            rows.insert(key(NEW_ORDER, &[1, 4, order]), encode(&true)?);
            rows.insert(key(ORDER_LINE, &[1, 4, order, 1]), encode(&line)?);
        }
        let history = History {
            customer: [2, 5, 3],
            amount: 50,
            ..History::default()
        };
        let customer = Customer {
            balance: -50,
            ytd_payment: 50,
            ..Customer::default()
        };
        rows.extend([
            (key(D_NEXT_O_ID, &[1, 4]), encode(&4)?),
            (
                key(STOCK, &[2, 7]),
                encode(&Stock {
                    ytd: 6,
                    ..Stock::default()
                })?,
            ),
            (key(W_YTD, &[1]), encode(&50)?),
            (key(D_YTD, &[1, 4]), encode(&50)?),
            (key(HISTORY, &[1, 4, 9]), encode(&history)?),
            (key(CUSTOMER, &[2, 5, 3]), encode(&customer)?),
        ]);
        Ok(rows)
    }

    #[test]
    fn a_violation_of_each_condition_is_found() -> Result<()> {
        let violated = |rows: &Rows, orders: i64, payments: i64| -> Vec<&'static str> {
            violations(rows, &Acknowledged { orders, payments })
                .expect("valid rows")
                .into_keys()
                .collect()
        };
        let rows = consistent_rows()?;
        assert!(violated(&rows, 3, 1).is_empty());
        assert_eq!(violated(&rows, 2, 1), [ALL_ORDERS]);
        assert_eq!(violated(&rows, 3, 2), [ALL_PAYMENTS]);
        let customer = |balance, ytd_payment| {
            encode(&Customer {
                balance,
                ytd_payment,
                ..Customer::default()
            })
        };
        for (changed, value, mut expected) in [
            (
                key(W_YTD, &[1]),
                Some(encode(&100)?),
                vec![DISTRICT_TOTALS, WAREHOUSE_HISTORY],
            ),
            (
                key(D_YTD, &[1, 4]),
                None,
                vec![DISTRICT_TOTALS, DISTRICT_HISTORY],
            ),
            (
                key(D_NEXT_O_ID, &[1, 4]),
                Some(encode(&5)?),
                vec![LAST_ORDER, LAST_NEW_ORDER],
            ),
            (
                key(NEW_ORDER, &[1, 4, 2]),
                None,
                vec![NO_GAPS, UNDELIVERED, ORDER_COUNT],
            ),
            (
                key(ORDER_LINE, &[1, 4, 2, 1]),
                None,
                vec![DISTRICT_LINES, ORDER_LINES, SOLD],
            ),
            (
                key(CUSTOMER, &[2, 5, 3]),
                Some(customer(0, 0)?),
                vec![CUSTOMER_HISTORY],
            ),
            (
                key(CUSTOMER, &[2, 5, 3]),
                Some(customer(-50, 0)?),
                vec![BALANCE],
            ),
        ] {
            let mut damaged = rows.clone();
            damaged.remove(&changed);
            damaged.extend(value.map(|value| (changed, value)));
            expected.sort_unstable();
            assert_eq!(violated(&damaged, 3, 1), expected);
        }
        Ok(())
    }
}
