"""Operations that replace, renew or revoke many certificates at once."""
