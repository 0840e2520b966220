module broky

go 1.22
