//! Credits, the currency of the network.

use alloc::string::String;
use core::fmt;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A non-negative amount in micro-credits (10⁻⁶ credits).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Credits(pub u128);

/// The largest amount that an event may carry. Up to 2²⁷ such amounts can be summed without overflow.
pub const CREDITS_MAX: Credits = Credits(1 << 100);

/// An exact fraction: a price, or a share of a charge.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema, Debug)]
pub struct Rate {
    pub num: u64,
    /// The denominator. It is non-zero in every event that the log has accepted.
    pub den: u64,
}

impl Rate {
    /// Returns `⌊amount · num / den⌋`.
    ///
    /// # Panics
    /// If the product overflows. The log accepts only amounts below [`CREDITS_MAX`] and numerators below 2²⁷.
    pub fn of(self, amount: u128) -> u128 {
        amount.checked_mul(u128::from(self.num)).expect("amounts are capped at admission") / u128::from(self.den)
    }
}

impl fmt::Display for Credits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:06}", self.0 / 1_000_000, self.0 % 1_000_000)
    }
}

/// Formats a signed number of micro-credits as credits with six decimal places.
pub fn signed(micro: i128) -> String {
    let sign = if micro < 0 { "-" } else { "" };
    alloc::format!("{sign}{}", Credits(micro.unsigned_abs()))
}

/// The string is not a valid amount.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AmountError {
    #[error("expected a decimal string with at most 6 decimal places, such as \"12.500000\"")]
    Syntax,
    #[error("amount exceeds 2^100 micro-credits")]
    TooLarge,
}

impl core::str::FromStr for Credits {
    type Err = AmountError;

    fn from_str(text: &str) -> Result<Self, AmountError> {
        let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
        let is_number = |digits: &str| !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
        if !is_number(whole) || !is_number(fraction) || fraction.len() > 6 {
            return Err(AmountError::Syntax);
        }
        let whole: u128 = whole.parse().map_err(|_| AmountError::TooLarge)?;
        let scale = 10u128.pow(6 - fraction.len() as u32);
        let fraction: u128 = fraction.parse().map_err(|_| AmountError::Syntax)?;
        let amount = Credits(whole.saturating_mul(1_000_000).saturating_add(fraction * scale));
        if amount <= CREDITS_MAX { Ok(amount) } else { Err(AmountError::TooLarge) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString;

    #[test]
    fn amounts_round_trip() {
        for text in ["0.000000", "12.500000", "1000000.000001"] {
            assert_eq!(text.parse::<Credits>().map(|c| c.to_string()), Ok(text.into()));
        }
        assert_eq!("12.5".parse::<Credits>(), Ok(Credits(12_500_000)));
        assert_eq!(signed(-1), "-0.000001");
    }

    #[test]
    fn invalid_amounts_are_rejected() {
        for text in ["", "-1", "1.", ".5", "1.0000001", "1e3", "1 "] {
            assert_eq!(text.parse::<Credits>(), Err(AmountError::Syntax), "{text:?}");
        }
        assert_eq!("9999999999999999999999999999999".parse::<Credits>(), Err(AmountError::TooLarge));
    }
}
