//! Exact decimal addition, so that `INCRBYFLOAT` does not produce binary rounding artifacts such as
//! 0.30000000000000004.

/// The number of decimal places in the fixed-point representation.
const PLACES: u32 = 17;
/// The fixed-point representation of 1.
const ONE: i128 = 10_i128.pow(PLACES);

/// Adds two decimal numbers, using `f64` if fixed point cannot represent them. Returns `None` if the sum is not finite.
pub(super) fn sum(a: &str, b: &str) -> Option<String> {
    if let (Some(a), Some(b)) = (parse_fixed(a), parse_fixed(b))
        && let Some(sum) = a.checked_add(b)
    {
        return Some(format_fixed(sum));
    }
    let sum = a.parse::<f64>().ok()? + b.parse::<f64>().ok()?;
    sum.is_finite().then(|| format!("{sum}"))
}

/// Parses a number as fixed point. Returns `None` if it cannot be represented exactly.
fn parse_fixed(text: &str) -> Option<i128> {
    let (mantissa, exponent) = match text.split_once(['e', 'E']) {
        Some((mantissa, exponent)) => (mantissa, exponent.parse::<i32>().ok()?),
        None => (text, 0),
    };
    let (negative, digits) = match mantissa.strip_prefix('-') {
        Some(digits) => (true, digits),
        None => (false, mantissa.strip_prefix('+').unwrap_or(mantissa)),
    };

    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let all_digits = format!("{whole}{fraction}");
    if all_digits.is_empty() || !all_digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }

    let number: i128 = all_digits.parse().ok()?;
    let shift = exponent.checked_sub(i32::try_from(fraction.len()).ok()?)?.checked_add(i32::try_from(PLACES).ok()?)?;
    let fixed = if shift >= 0 {
        number.checked_mul(10_i128.checked_pow(u32::try_from(shift).ok()?)?)?
    } else {
        let divisor = 10_i128.checked_pow(shift.unsigned_abs())?;
        (number % divisor == 0).then_some(number / divisor)?
    };
    Some(if negative { -fixed } else { fixed })
}

fn format_fixed(fixed: i128) -> String {
    let sign = if fixed < 0 { "-" } else { "" };
    let whole = fixed.unsigned_abs() / ONE.unsigned_abs();
    let fraction = fixed.unsigned_abs() % ONE.unsigned_abs();
    let text = format!("{sign}{whole}.{fraction:017}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_are_exact() {
        for (a, b, expected) in [
            ("10.50", "0.1", "10.6"),
            ("5.0e3", "2.0e2", "5200"),
            ("0.1", "0.2", "0.3"),
            ("3", "-3", "0"),
            ("-1.5", "1", "-0.5"),
            ("1e30", "1", "1000000000000000000000000000000"),
        ] {
            assert_eq!(sum(a, b).as_deref(), Some(expected), "{a} {b}");
        }
        assert_eq!(sum("1.7e308", "1.7e308"), None);
        assert_eq!(sum("0e2147483647", "1").as_deref(), Some("1"));
        assert_eq!(sum("1e-300", "0").unwrap().len(), 302);
    }
}
