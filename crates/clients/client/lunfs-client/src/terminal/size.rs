//! Sizes for people: `512M`, `1.5 GiB`, `20Gi`, or bytes.
//!
//! Every size that lunfs prints can be typed again, as can those of qemu-img, LVM and Kubernetes.
//! Units are powers of 1024 in every spelling, as in qemu-img.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context, bail, ensure};

/// A number of bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size(pub u64);

const UNITS: &[(&str, u32)] = &[("K", 10), ("M", 20), ("G", 30), ("T", 40), ("P", 50)];
/// The unit of disks.
const SECTOR: u128 = 512;

const SYNTAX: &str = "a size is a number and K, M, G, T or P, as in 20G or 1.5TiB";
const TOO_LARGE: &str = "the size is too large";

impl FromStr for Size {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Size> {
        let text = text.trim();
        // As in `1 GiB (1074790400 bytes)`.
        let Some((rounded, exact)) =
            text.strip_suffix(" bytes)").and_then(|rest| rest.split_once('('))
        else {
            return quantity(text).map(Size);
        };
        quantity(rounded.trim_end())?;
        exact.parse().map(Size).context(SYNTAX)
    }
}

/// Parses a number and a unit. A fraction that gives no whole bytes, such as 1.1G, is rounded up to
/// whole sectors, so that it is a valid size of a disk.
fn quantity(text: &str) -> anyhow::Result<u64> {
    let text = text.strip_prefix('+').unwrap_or(text);
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(end);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits = [whole, fraction].concat();
    ensure!(!digits.is_empty() && !fraction.contains('.'), SYNTAX);
    let factor = factor(unit.trim_start())?;
    let scaled = digits.parse::<u128>().ok().and_then(|number| number.checked_mul(factor));
    let scaled = scaled.context(TOO_LARGE)?;
    let divisor = u32::try_from(fraction.len()).ok().and_then(|len| 10_u128.checked_pow(len));
    let divisor = divisor.context("the size has too many digits")?;
    let bytes = match scaled.is_multiple_of(divisor) {
        true => scaled / divisor,
        false if factor == 1 => bail!("a size without a unit is a whole number of bytes"),
        false => scaled.div_ceil(divisor).next_multiple_of(SECTOR),
    };
    u64::try_from(bytes).ok().context(TOO_LARGE)
}

/// The bytes of a unit: `G`, `Gi`, `GB` or `GiB` in either case, or an exponent such as `e9`.
fn factor(unit: &str) -> anyhow::Result<u128> {
    let upper = unit.to_ascii_uppercase();
    if matches!(&*upper, "" | "B" | "BYTE" | "BYTES") {
        return Ok(1);
    }
    if let Some(exponent) = upper.strip_prefix('E').and_then(|digits| digits.parse().ok()) {
        return 10_u128.checked_pow(exponent).context(TOO_LARGE);
    }
    let is_named = |name: &str| matches!(upper.strip_prefix(name), Some("" | "I" | "B" | "IB"));
    let known = UNITS.iter().find(|(name, _)| is_named(name));
    known.map(|(_, shift)| 1 << shift).with_context(|| format!("{unit} is not a unit; {SYNTAX}"))
}

/// An absolute or relative size: `20G`, `+10G`, `-512M`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Set to this size.
    To(Size),
    /// Grow by this amount.
    Up(Size),
    /// Shrink by this amount.
    Down(Size),
}

impl FromStr for Change {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Change> {
        let text = text.trim();
        Ok(match (text.strip_prefix('+'), text.strip_prefix('-')) {
            (Some(more), _) => Change::Up(unsigned(more)?),
            (_, Some(less)) => Change::Down(unsigned(less)?),
            _ => Change::To(text.parse()?),
        })
    }
}

/// Rejects a second sign, which integer parsing would accept.
fn unsigned(text: &str) -> anyhow::Result<Size> {
    if text.trim_start().starts_with('+') {
        bail!("a size has one sign at most");
    }
    text.parse()
}

impl Change {
    /// Applies the change; `None` on overflow or underflow.
    pub fn of(self, now: u64) -> Option<u64> {
        match self {
            Change::To(Size(size)) => Some(size),
            Change::Up(Size(more)) => now.checked_add(more),
            Change::Down(Size(less)) => now.checked_sub(less),
        }
    }
}

impl Size {
    /// Two sizes for one message. Different ones that would look alike get their bytes, too.
    pub fn contrasted(one: u64, other: u64) -> [String; 2] {
        let look_alike = one != other && Size(one).rounded() == Size(other).rounded();
        [one, other].map(|bytes| match look_alike {
            true => format!("{} ({bytes} bytes)", Size(bytes)),
            false => Size(bytes).to_string(),
        })
    }

    /// The index of the largest unit that fits, and the size in tenths of it, rounded down.
    fn rounded(self) -> Option<(usize, u128)> {
        let unit = UNITS.iter().rposition(|(_, shift)| self.0 >= 1 << shift)?;
        let (_, shift) = UNITS[unit];
        Some((unit, (u128::from(self.0) * 10) >> shift))
    }
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some((index, tenths)) = self.rounded() else { return write!(f, "{} B", self.0) };
        let (unit, shift) = UNITS[index];
        if !tenths.is_multiple_of(10) {
            return write!(f, "{}.{} {unit}iB", tenths / 10, tenths % 10);
        }
        // A size given as 1025M must not pass for 1 GiB. KiB are left out: all space is counted in
        // blocks, so most figures would be shown in them.
        let is_whole = |shift: u32| self.0.is_multiple_of(1 << shift);
        match UNITS[..index].iter().skip(1).next_back() {
            Some(&(smaller, by)) if is_whole(by) && !is_whole(shift) => {
                write!(f, "{} {smaller}iB", self.0 >> by)
            }
            _ => write!(f, "{} {unit}iB", tenths / 10),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_parsed_with_units() {
        let read = |text: &str| text.parse::<Size>().map(|Size(bytes)| bytes).ok();
        assert_eq!(read("512"), Some(512));
        assert_eq!(read("512M"), Some(512 << 20));
        assert_eq!(read("1g"), Some(1 << 30));
        assert_eq!(read("64TiB"), Some(64 << 40));
        assert_eq!(read("1GB"), Some(1 << 30));
        assert_eq!(read("G"), None);
        assert_eq!(read("1X"), None);
        assert_eq!(read("-1G"), None);
        assert_eq!(read("99999999P"), None);
    }

    #[test]
    fn sizes_are_parsed_as_other_tools_print_them() {
        for (text, bytes) in [
            ("20 GiB", 20 << 30),
            ("20Gi", 20 << 30),
            ("20gb", 20 << 30),
            (" 20.00g ", 20 << 30),
            ("1.5 TiB", 3 << 39),
            (".5k", 512),
            ("1.1K", 1536),
            ("0.977 GiB", 1_049_046_016),
            ("512 B", 512),
            ("512 bytes", 512),
            ("128e6", 128_000_000),
            ("1 GiB (1073742336 bytes)", (1 << 30) + 512),
        ] {
            assert_eq!(text.parse::<Size>().ok(), Some(Size(bytes)), "{text}");
        }
        let (long, tiny) = ("9".repeat(60), format!("0.{}1G", "0".repeat(60)));
        let bad = ["", ".", "1.5", "1.2.3G", "1,5G", "1 000", "1i", "1GG", "1e99", "x (1 bytes)"];
        for text in bad.into_iter().chain([&*long, &*tiny, "16384P", "1\u{e9}"]) {
            assert!(text.parse::<Size>().is_err(), "{text}");
        }
    }

    #[test]
    fn printed_sizes_are_valid_sizes_of_disks() {
        for shift in 9..54 {
            for bytes in [1, 3, 11, 1023, 1025].map(|count: u64| count << shift) {
                let text = Size(bytes).to_string();
                let Size(again) = text.parse().unwrap();
                assert!(again.is_multiple_of(512), "{text}");
                assert!(again.abs_diff(bytes) <= bytes / 10, "{text}");
            }
        }
    }

    #[test]
    fn different_sizes_in_one_message_look_different() {
        assert_eq!(Size::contrasted(2 << 30, 1 << 30), ["2 GiB", "1 GiB"]);
        assert_eq!(Size::contrasted(1 << 30, 1 << 30), ["1 GiB", "1 GiB"]);
        assert_eq!(
            Size::contrasted((1 << 30) + 512, 1 << 30),
            ["1 GiB (1073742336 bytes)", "1 GiB (1073741824 bytes)"]
        );
    }

    #[test]
    fn changes_are_sizes_with_a_sign() {
        let change = |text: &str, now| text.parse::<Change>().ok().map(|change| change.of(now));
        assert_eq!(change("4K", 9), Some(Some(4096)));
        assert_eq!(change("+4K", 9), Some(Some(4105)));
        assert_eq!(change("-4K", 5000), Some(Some(904)));
        assert_eq!(change("-4K", 9), Some(None));
        assert_eq!(change("+1", u64::MAX), Some(None));
        for bad in ["", "+", "-", "++1", "-+1", "--1", "+-1"] {
            assert_eq!(change(bad, 9), None, "{bad:?}");
        }
    }

    #[test]
    fn sizes_are_shown_in_the_largest_unit_that_fits() {
        assert_eq!(Size(100).to_string(), "100 B");
        assert_eq!(Size(1 << 30).to_string(), "1 GiB");
        assert_eq!(Size(1536 << 20).to_string(), "1.5 GiB");
        assert_eq!(Size(1025 << 20).to_string(), "1025 MiB");
        assert_eq!(Size(1028 << 10).to_string(), "1 MiB");
        assert_eq!(Size(u64::MAX).to_string(), "16383.9 PiB");
    }
}
