//! Generates, reads and hashes the passwords of Redis users.

use std::io::{IsTerminal, Read};

use anyhow::{Context as _, anyhow};
use data_encoding::HEXLOWER;
use dynamomini_placement::catalog::password::{PasswordDigest, PasswordHash};
use ring::rand::{SecureRandom, SystemRandom};

use crate::{Usage, limits};

/// The number of random bytes in a generated password.
const GENERATED_BYTES: usize = 24;

/// Returns a random password, which needs no escaping in a URL or a shell.
pub(crate) fn generate() -> anyhow::Result<String> {
    Ok(HEXLOWER.encode(&random::<GENERATED_BYTES>()?))
}

/// Hashes a password with a new salt.
pub(crate) fn hash(password: &PasswordDigest) -> anyhow::Result<PasswordHash> {
    Ok(PasswordHash::new(password, random()?))
}

/// Reads a password from standard input. A line break at its end is not part of it.
pub(crate) fn read_stdin() -> anyhow::Result<PasswordDigest> {
    let stdin = std::io::stdin();
    if stdin.is_terminal() {
        return Err(Usage(
            "--password-stdin reads from a pipe or a file, because a terminal shows the password".into(),
        )
        .into());
    }
    let mut input = Vec::new();
    let limit = limits::PASSWORD_BYTES_MAX + "\r\n".len() + 1;
    stdin.take(limit as u64).read_to_end(&mut input).context("failed to read the password from standard input")?;

    let password = input.strip_suffix(b"\r\n").or(input.strip_suffix(b"\n")).unwrap_or(&input);
    let allowed = limits::PASSWORD_BYTES_MIN..=limits::PASSWORD_BYTES_MAX;
    if !allowed.contains(&password.len()) || password.contains(&b'\n') {
        let text = format!("a password must be one line of {} to {} bytes", allowed.start(), allowed.end());
        return Err(Usage(text).into());
    }
    Ok(PasswordDigest::of(password))
}

fn random<const N: usize>() -> anyhow::Result<[u8; N]> {
    let mut bytes = [0; N];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| anyhow!("failed to get random bytes from the operating system"))?;
    Ok(bytes)
}
